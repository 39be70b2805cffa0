"""An engine of `share` without torch, for tests of its launchers.

A script calls `train(value)`. Each joiner sends its value for the first host to print.
"""

import builtins
import contextlib
import os
import sys
import threading
import time


def install():
    sys.modules["thinwire.share._first"] = sys.modules[__name__]
    sys.modules["thinwire.share._joiner.start"] = sys.modules[__name__]


class FirstHost:
    def __init__(self, settings, name, say, on_training):
        self.awaited, self.say, self.on_training = settings.num_awaited, say, on_training
        self.values, self.over = [], threading.Event()
        self.dropped = set()

    def __enter__(self):
        builtins.train = self.train
        return self

    def __exit__(self, *_):
        self.over.set()

    def note_start(self, seconds):
        pass

    def train(self, value, until=None):
        self.on_training()
        while len(self.values) < self.awaited or (until and not os.path.exists(until)):
            time.sleep(0.02)

    def drop(self, name, reason):
        if (name, reason) not in self.dropped:
            self.dropped.add((name, reason))
            self.say(f"{name} is dropped: {reason}")

    def expect_joiner(self):
        pass

    def stop_expecting(self, name):
        self.say(f"no longer waiting for {name}")
        self.awaited -= 1

    def serve(self, sock, name):
        value = sock.recv(1 << 14).decode()
        self.say(f"{name} brings {value}")
        self.values.append(value)
        if self.values != ["hang up once"]:
            self.over.wait()
            sock.sendall(b"over")


class Joiner:
    def __init__(self, connect, say, leave, handles):
        self.connect, self.leave = connect, leave

    def __enter__(self):
        builtins.train = self.train
        return self

    def __exit__(self, *_):
        pass

    def stop_at(self, places, is_early):
        pass

    def train(self, value, until=None):
        if value == "give up":
            self.leave("the card is lost")
        while True:
            with self.connect() as sock, contextlib.suppress(OSError):
                sock.sendall(str(value).encode())
                if sock.recv(4):
                    self.leave(None)

"""Holds a command to half of its core's time, as `cpulimit` does. It needs no control group."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import threading
import time
from collections.abc import Iterator

import psutil

PERIOD = 0.02
"""Seconds, of which the processes are stopped for the second half."""


@contextlib.contextmanager
def at_half_speed(pid: int) -> Iterator[None]:
    """Stop and continue a process and all its descendants, with their threads, all the time."""
    root, done = psutil.Process(pid), threading.Event()

    def send(number: int, pids: list[int]) -> None:
        for each in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(each, number)

    def hold() -> None:
        pids, began = [pid], time.monotonic()
        for period in itertools.count():
            if period % 50 == 0:  # listing all processes takes a millisecond
                with contextlib.suppress(psutil.NoSuchProcess):
                    pids = [pid, *(child.pid for child in root.children(recursive=True))]
            for number, part in ((signal.SIGSTOP, 0.5), (signal.SIGCONT, 1)):
                time.sleep(max(began + (period + part) * PERIOD - time.monotonic(), 0))
                send(number, pids)
            if done.is_set() or not root.is_running():
                return

    thread = threading.Thread(target=hold, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()

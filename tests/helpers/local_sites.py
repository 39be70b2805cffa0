"""Flower's transport, replaced by calls: the real `Sites`, with sites that can die at any step."""

import itertools
from types import SimpleNamespace

from thinwire.federated.flower import sites as real
from thinwire.federated.flower import trees
from thinwire.federated.flower.transport import Session
from thinwire.federated.privacy import gate, noise


class Killed(BaseException):
    """Raised by a hook to kill the server."""


class LocalLink:
    """A `SuperLink` whose sites answer at once.

    Args:
        start: makes a site from its name, as a new process would.
        names: the sites.
        hook: called with a site's name and the request, after it has computed its reply. If it
            returns "restart" or "die", the reply is not delivered.

    Attributes:
        tapped: name, request and reply of all that left a site, delivered or not.
    """

    def __init__(self, start, names, hook=lambda name, request: None):
        self.start, self.hook, self.tapped = start, hook, []
        self._serials, self._sites, self._replies = itertools.count(1), {}, {}
        for name in names:
            self.connect(name)

    def connect(self, name):
        self._sites[Session(next(self._serials), "", name)] = self.start(name)

    def sessions(self):
        return list(self._sites)

    def post(self, message):
        sent = str(next(self._serials))
        session = next((each for each in self._sites if each.node == message.node), None)
        kind, request = trees.from_bytes(message.data)
        if kind == "stop":
            self._sites.pop(session, None)
        elif kind == "hello":
            hello = {"version": real.__version__, "protocol": real._PROTOCOL}
            self._replies[sent] = trees.to_bytes({"body": hello})
        elif session:
            site = self._sites[session]
            reply = real._answered(lambda _, x: site.answer(x), kind, request, lambda _: None)
            data = trees.to_bytes(reply)
            self.tapped.append((session.name, request, trees.from_bytes(data)))
            if fate := self.hook(session.name, request):
                del self._sites[session]
                if fate == "restart":
                    self.connect(session.name)
            else:
                self._replies[sent] = data
        return sent

    def reply_to(self, sent):
        data = self._replies.get(sent)
        return data and SimpleNamespace(data=data)

    def cancel(self, sent):
        self._replies.pop(sent, None)


def use_local_messages(monkeypatch):
    """Let `Sites` talk to a `LocalLink`, on a clock that its waits move."""
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = lambda: clock.now
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    monkeypatch.setattr(real, "time", clock)
    monkeypatch.setattr(real, "message_of", lambda data, to: SimpleNamespace(data=data, node=to))
    monkeypatch.setattr(real, "content_of", lambda message: message.data)
    return clock


def use_fixed_noise(monkeypatch):
    """Let gates draw the same noise in every run, for a test of what is learnt through it."""
    seeds = (str(number).encode() for number in itertools.count())
    monkeypatch.setattr(gate, "gaussian", lambda _, count: noise.gaussian(next(seeds), count))


def once(name, step, fate, count=1):
    """A hook that acts on a site's `count`-th request of this step."""
    seen = itertools.count(1)

    def hook(own, request):
        if (own, request["step"]) != (name, step) or next(seen) != count:
            return None
        if fate == "kill the server":
            raise Killed
        return fate

    return hook

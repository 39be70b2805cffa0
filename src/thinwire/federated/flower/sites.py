"""Named sites that come and go: the server's view of them, and a site's loop of answers."""

from __future__ import annotations

import time
import traceback
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from thinwire._version import __version__
from thinwire.errors import ThinwireError
from thinwire.federated.flower import trees
from thinwire.federated.flower.transport import (
    DisconnectedError,
    Session,
    SuperLink,
    SuperNode,
    content_of,
    message_of,
)

Say = Callable[[str], object]


class Event(NamedTuple):
    """A site's reply; or, with `problem`, the reason why none will come."""

    name: str
    reply: Any = None
    problem: str = ""


class _Reply(msgspec.Struct):
    body: Any = None
    problem: str = ""


class Sites:
    """The connected sites. Each has at most one open request.

    Args:
        link: carries the messages.
        app: the name by which sites choose who answers.
        say: prints a line.
        patience: seconds to wait for missing sites, and for the replies to `ask`.
    """

    def __init__(self, link: SuperLink, app: str, say: Say, patience: float):
        self.say, self.patience = say, patience
        self._link, self._app = link, app
        self._seen: list[Session] = []
        self._named: dict[str, Session] = {}
        self._open: dict[Session, tuple[str, str]] = {}

    @property
    def names(self) -> list[str]:
        """The sites that are connected, in order."""
        return sorted(self._named)

    def post(self, name: str, request: Any) -> None:
        """Send a request, in place of the site's open one."""
        if name in self._named:
            self._post(self._named[name], self._app, request)

    def dismiss(self, name: str, why: str) -> None:
        """Tell a site why it can't take part. It may connect again."""
        if name in self._named:
            self.say(f"{name} is left out: {why}")
            self._post(self._named.pop(name), "stop", why)

    def wait_events(self) -> list[Event]:
        """What happens within a moment. A site that disconnects gives an event too."""
        online, events = self._link.sessions(), []
        for session in self._seen:
            name = next((name for name, own in self._named.items() if own == session), "")
            if session not in online:
                self._cancel(session)
                if self._named.pop(name, None):
                    self.say(f"{name} disconnected")
                    events.append(Event(name, problem="disconnected"))
            elif session in self._open and (reply := self._reply(session)):
                kind, _ = self._open.pop(session)
                if kind == "hello":
                    self._admit(session, reply)
                elif name:
                    events.append(Event(name, reply.body, reply.problem))
        for session in online:
            if session not in self._seen:
                self._post(session, "hello", None)
        self._seen = online
        if not events:
            time.sleep(0.05)
        return events

    def wait_for(self, count: int) -> None:
        """Wait until that many sites are connected."""
        end = time.monotonic() + self.patience
        while len(self._named) < count:
            if time.monotonic() > end:
                raise ThinwireError(
                    f"{len(self._named)} of {count} sites connected within {self.patience:g} s: "
                    "start the others, lower --clients or raise --wait"
                )
            self.wait_events()

    def ask(self, request: Any) -> dict[str, Any]:
        """Wait for the replies of all sites. Those that fail are named and left out."""
        waiting, replies = self.names, {}
        for name in waiting:
            self.post(name, request)
        end = time.monotonic() + self.patience
        while waiting and time.monotonic() < end:
            for name, reply, problem in self.wait_events():
                if name in waiting:
                    waiting.remove(name)
                    if problem:
                        self.dismiss(name, problem)
                    else:
                        replies[name] = reply
        for name in waiting:
            self.dismiss(name, f"no answer within {self.patience:g} s (--wait)")
        if not replies:
            raise ThinwireError("no site could answer; the reasons are above")
        return dict(sorted(replies.items()))

    def stop(self) -> None:
        """Tell all sites that the run has ended, and give them a moment to hear it."""
        end = time.monotonic() + 10
        while self._seen and time.monotonic() < end:
            while self._named:
                self._post(self._named.popitem()[1], "stop", "")
            self.wait_events()

    def _post(self, session: Session, kind: str, body: Any) -> None:
        self._cancel(session)
        message = message_of(trees.to_bytes([kind, body]), session.node)
        self._open[session] = kind, self._link.post(message)

    def _cancel(self, session: Session) -> None:
        if session in self._open:
            self._link.cancel(self._open.pop(session)[1])

    def _reply(self, session: Session) -> _Reply | None:
        reply = self._link.reply_to(self._open[session][1])
        if reply is None or isinstance(reply, str):
            return None if reply is None else _Reply(problem=reply or "failed")
        try:
            return msgspec.convert(trees.from_bytes(content_of(reply)), _Reply)
        except Exception as error:  # whatever a site has sent, the run continues
            return _Reply(problem=f"sent a malformed reply: {error}")

    def _admit(self, session: Session, reply: _Reply) -> None:
        hello = reply.body if isinstance(reply.body, dict) else {}
        name = session.name or str(hello.get("name"))[:64] or "site"
        if hello.get("version") != __version__:
            why = f"{name} runs thinwire {hello.get('version')}, and the server {__version__}"
            self.say(why)
            self._post(session, "stop", why)
        elif name in self._named:  # perhaps its own earlier process, not yet known to be dead
            self._post(session, "retry", f"a site called {name!r} is connected already (--name)")
        else:
            self._named[name] = session
            self.say(f"{name} connected")


def attend(
    node: SuperNode, name: str, answer: Callable[[str, Any], Any], say: Say, patience: float
) -> None:
    """Reply with `answer(app, request)` until the run ends.

    Raises:
        ThinwireError: the server refused this site, or was away for `patience` seconds.
    """
    heard, complaint = time.monotonic(), ""
    while True:
        try:
            with node.connected():
                pause = 0.02
                while True:
                    message = node.receive()
                    heard = time.monotonic() if pause >= 1 else heard
                    if message is None:
                        time.sleep(pause := min(1.3 * pause, 2))
                        continue
                    kind, body = trees.from_bytes(content_of(message))
                    if kind == "retry":
                        raise DisconnectedError(body)
                    if kind == "stop" and body:
                        raise ThinwireError(f"the server says: {body}")
                    if kind == "stop":
                        return
                    reply = _Reply({"name": name, "version": __version__})
                    if kind != "hello":
                        reply = _answered(answer, kind, body, say)
                        heard, complaint = time.monotonic(), ""
                    elif "connected already" not in complaint:
                        say("Connected; waiting for the server")
                    node.send(message_of(trees.to_bytes(reply), message))
                    pause = 0.02
        except DisconnectedError as error:
            if time.monotonic() - heard >= patience:
                raise
            if complaint != str(error):
                say(f"{(complaint := str(error))}; retrying for up to {patience:g} s")
            time.sleep(min(5, 0.5 + (time.monotonic() - heard) / 10))


def _answered(answer: Callable[[str, Any], Any], app: str, request: Any, say: Say) -> _Reply:
    try:
        return _Reply(answer(app, request))
    except ThinwireError as error:
        return _Reply(problem=str(error))
    except Exception as error:
        say(traceback.format_exc())
        return _Reply(problem=f"raised {type(error).__name__}: {error}")

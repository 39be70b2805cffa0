"""Messages between two launchers, over an invited connection that one thread uses at a time.

A message is its length in four bytes, and then JSON. Only `tell_paused` may be called beside a
thread that polls.
"""

from __future__ import annotations

import contextlib
import select
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

import msgspec

from thinwire._base import log
from thinwire._base.log.file import Record
from thinwire._base.printing import printable
from thinwire._base.system.job_control import undisturbed
from thinwire._base.system.sockets import is_silent
from thinwire.errors import ThinwireError
from thinwire.hosts._messages import Alive, End, Logged, Message, Note, Offer, Paused

M = TypeVar("M", bound=Message)

MAX_MESSAGE = 256 << 20
"""An offer of as many files as may be sent fits, with names of 400 letters."""

PIECE = 1 << 18

PATIENCE = 90.0
"""Seconds of silence that end a transfer of files."""

_TURN = 0.2
"""The longest single wait, so that Ctrl-C is noticed on Windows."""

_DECODER: msgspec.json.Decoder[Message] = msgspec.json.Decoder(Message)


class EndedError(ThinwireError):
    """The run is over before its end, for a reason that names the host."""

    def __init__(self, reason: str, needs_lost_rank: bool = False):
        super().__init__(reason)
        self.needs_lost_rank = needs_lost_rank


class LeftError(EndedError):
    """The other side has left without having failed, and may return."""


class StoppedError(LeftError):
    """The first host's user has stopped the run, by the signal of this name."""

    def __init__(self, reason: str, signal: str):
        super().__init__(reason)
        self.signal = signal


class LostError(EndedError):
    """The connection has ended without a word of the other side, which may still be there."""


class SilentError(LostError):
    """Nothing has moved on the connection for too long."""


@contextlib.contextmanager
def transferring() -> Iterator[None]:
    """Within, large packets follow small ones that got through. So a stall has a likely cause."""
    try:
        yield
    except SilentError as error:
        raise SilentError(
            f"the transfer has stalled: {error}. If the link is up, it loses large packets: lower "
            "the MTU of the VPN or network interface on both machines, for example to 1200"
        ) from None


class Channel:
    """One end of a connection. Its methods raise `EndedError` if the other side is gone.

    Args:
        sock: authenticated, and encrypted.
        peer: the other host's name, for messages.
        patience: the seconds for which a wait goes on while nothing arrives.

    Attributes:
        heard: when the last bytes came, on `time.monotonic`.
        has_ended: whether this side has given the other one up.
        paused_by: the hosts that the other side has last named as paused.
    """

    def __init__(self, sock: ssl.SSLSocket, peer: str, patience: float):
        sock.setblocking(False)
        self.socket, self.peer, self.patience = sock, peer, patience
        self.local_address: str = sock.getsockname()[0]
        self.heard = time.monotonic()
        self.has_ended = False
        self.paused_by: list[str] = []
        self._told_paused: list[str] = []
        self._received = bytearray()
        self._lock = threading.RLock()  # two threads may not be inside one TLS connection

    @property
    def is_local(self) -> bool:
        """Whether both ends have one address, and so are on one PC."""
        try:
            return self.socket.getpeername()[0] == self.local_address
        except OSError:
            raise self._closed() from None

    def send(self, message: Message) -> None:
        """Send a message. Blocks while the connection's buffers are full."""
        text = msgspec.json.encode(message)
        with undisturbed(), self._lock:
            self.write(len(text).to_bytes(4) + text)

    def tell_paused(self, hosts: list[str]) -> None:
        """Send `Paused` if that is news, and if the other side is still there."""
        if hosts != self._told_paused:
            self._told_paused = hosts
            with contextlib.suppress(EndedError):
                self.send(Paused(hosts=hosts))

    def is_cut_off(self, seconds: float) -> bool:
        """Whether the other host's system has answered nothing for so long, not even for a stopped
        process. Where this system doesn't tell, `keep_alive` closes the connection, but later."""
        with contextlib.suppress(OSError):
            return is_silent(self.socket, seconds)
        return False

    def send_log(self, records: Iterable[Record]) -> None:
        """Give the first host records of this host's log, if it is still there."""
        with contextlib.suppress(EndedError):
            for record in records:
                self.send(Logged(level=record.level, text=record.text))

    def write(self, data: bytes) -> None:
        """Send bare bytes. Blocks while the connection's buffers are full."""
        view, moved = memoryview(data), time.monotonic()
        while view:
            try:
                view, moved = view[self.socket.send(view[: 1 << 14]) :], time.monotonic()
            except (ssl.SSLWantWriteError, ssl.SSLWantReadError):
                self._check_silence(moved, self.patience)
                select.select([], [self.socket], [], _TURN)
            except OSError:
                raise self._closed() from None

    def poll(self) -> Message | None:
        """The next message if it has arrived. `End` is raised as an `EndedError`."""
        while isinstance(message := self._next(), Logged | Paused):
            if isinstance(message, Paused):
                self.paused_by = [printable(name, lines=False) for name in message.hosts]
            else:
                log.received(self.peer, Record(message.level, message.text))
        return message

    def _next(self) -> Message | None:
        while len(self._received) < (end := 4 + int.from_bytes(self._received[:4])):
            if end > MAX_MESSAGE:
                raise EndedError(f"{self.peer} sent a message of more than {MAX_MESSAGE} bytes")
            if not self._fill():
                return None
        text, self._received = self._received[4:end], self._received[end:]
        try:
            message = _DECODER.decode(text)
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise EndedError(f"{self.peer} sent a malformed message: {error}") from None
        if isinstance(message, End):
            reason = printable(message.reason[:4000])
            if message.signal:
                raise StoppedError(reason, message.signal)
            raise (LeftError if message.may_return else EndedError)(reason, message.needs_lost_rank)
        return message

    def receive(self, kind: type[M], patience: float | None = None) -> M:
        """Wait for a message of this kind."""
        began = time.monotonic()
        while (message := self.poll()) is None:
            self._wait(began, patience or self.patience)
        if not isinstance(message, kind):
            raise EndedError(f"{self.peer} sent {type(message).__name__} out of turn")
        return message

    def await_turn(self, say: Callable[[str], None]) -> Message:
        """Print notes until another message comes. The other side may wait long for a third one,
        and TCP notices if it is gone."""
        while (message := self.poll()) is None or isinstance(message, Note):
            if message is None:
                select.select([self.socket], [], [], _TURN)
            else:
                say(message.text)
        if isinstance(message, Alive):
            with transferring():
                return self.receive(Offer)
        return message

    def read(self, size: int) -> Iterator[bytes]:
        """Wait for so many bare bytes, which come in pieces."""
        began = time.monotonic()
        while size:
            while not self._received and not self._fill():
                self._wait(began, self.patience)
            piece = bytes(self._received[:size])
            del self._received[:size]
            size -= len(piece)
            yield piece

    def end(self, reason: str, **details: Any) -> None:
        """Tell the other side why this one gives up, if it is still there. See `End`."""
        self.has_ended = True
        self.patience = min(self.patience, 1.0)
        with contextlib.suppress(EndedError):
            self.send(End(reason=reason, **details))

    def await_close(self, seconds: float) -> None:
        """Take the other side's last records, until it closes or for so long. Then close."""
        until = time.monotonic() + seconds
        with contextlib.suppress(EndedError):
            while time.monotonic() < until:
                select.select([self.socket], [], [], 0.02)
                self.poll()
        self.close()

    def close(self, linger: float = 0.0) -> None:
        """Close, after waiting so many seconds at most for the other side to do so.

        A close with unread bytes resets the connection, and the last message could be lost.
        """
        until = time.monotonic() + linger
        with contextlib.suppress(EndedError):
            while self._fill() or time.monotonic() < until:
                self._received.clear()
                if time.monotonic() > until:
                    break
                select.select([self.socket], [], [], 0.02)
        self.socket.close()

    def _fill(self) -> bool:
        try:
            with self._lock:
                piece = self.socket.recv(PIECE)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return False
        except OSError:
            raise self._closed() from None
        if not piece:
            raise self._closed()
        self._received += piece
        self.heard = time.monotonic()
        return True

    def _wait(self, began: float, patience: float) -> None:
        if not self.paused_by:  # then only TCP can tell whether it is gone
            self._check_silence(max(began, self.heard), patience)
        select.select([self.socket], [], [], _TURN)

    def _check_silence(self, since: float, patience: float) -> None:
        if time.monotonic() - since > patience:
            raise SilentError(f"{self.peer} has not answered for {patience:g} s")

    def _closed(self) -> EndedError:
        return LostError(f"the connection to {self.peer} was closed")

"""Two ranks of `run --hosts` that can't call each other both call the first host's port.

The first host joins the two connections, and copies their bytes. It dials nothing, and learns no
address: a caller names itself and the other rank by number, and proves the ranks' token. The two
ranks then shake hands as after a direct call, so their TLS holds from end to end.

    rank                                 first host
    GREETING and a `Request`       →
    `handshake.prove`              ↔     `handshake.admit`
                                   ←     one byte, when the other rank has called too
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from thinwire._base.system import sockets
from thinwire._base.system.files import allow_open_files
from thinwire.wire._address import is_loopback
from thinwire.wire._invitations.address import Address
from thinwire.wire.handshake import admit, prove, read_exactly
from thinwire.wire.keys import Keys

RELAY = "THINWIRE_RELAY"
"""The variable by which a launcher tells its ranks where they reach the first host."""

RELAY_ONLY = "THINWIRE_RELAY_ONLY"
"""If this variable is set, the ranks of different hosts never call each other. All that a joiner
sends then takes the invitation's port, where `thinwire demo` limits the rate."""

GREETING = b"\x02thinwire relay\n"
"""Its first byte differs from that of an invitation's greeting."""

_REQUEST = struct.Struct(">HHB8s")
_JOINED = b"\0"

_PROVING = 20.0
_TURN = 0.1

_HELD = 128 * 1024
"""Bytes that the relay takes at once, or lets wait in a buffer. A rank takes what has left its own
socket for sent, so large buffers would hide a slow link from it, and delay its small messages."""

_FILES_OF_A_PAIR = 16
"""Two meetings, two lines each, two callers, and a duplicate of each socket."""


class Request(NamedTuple):
    """What a rank asks the first host for.

    Attributes:
        rank: The caller.
        other: The rank that it wants.
        line: Which of the two ranks' connections this is.
        meeting: Bytes that both ranks know. They tell this meeting from an earlier one.
    """

    rank: int
    other: int
    line: int
    meeting: bytes


def relay_address() -> Address | None:
    """Where this rank reaches the relay; None outside `run --hosts`."""
    text = os.environ.get(RELAY)
    return Address.parse(text) if text else None


def is_relay_only() -> bool:
    """Whether this rank must use the relay even where a direct call would work."""
    return bool(os.environ.get(RELAY_ONLY))


def call_relay(
    address: Address, request: Request, until: float, cancelled: threading.Event
) -> socket.socket:
    """A connection to the other rank, as soon as that one has called too. Blocks.

    Raises:
        OSError: The first host or the other rank hasn't answered by `until`, or the call was
            cancelled.
    """
    while True:
        try:
            return _call_once(address, _REQUEST.pack(*request), until, cancelled)
        except OSError:
            # When many ranks call at once, the first host drops some before their proof.
            if cancelled.wait(_TURN) or time.monotonic() > until:
                raise


def _call_once(
    address: Address, request: bytes, until: float, cancelled: threading.Event
) -> socket.socket:
    left = max(1.0, until - time.monotonic())
    with contextlib.ExitStack() as failed:
        sock = failed.enter_context(socket.create_connection(address, left))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.sendall(GREETING + request)
        prove(sock, GREETING + request, 0, left)
        sock.settimeout(_TURN)
        while not cancelled.is_set() and time.monotonic() < until:
            with contextlib.suppress(TimeoutError):
                if sock.recv(1) != _JOINED:
                    raise ConnectionError("the first host has closed the connection")
                failed.pop_all()
                return sock
    raise TimeoutError("the other rank has not called the first host")


def asks_for_relay(sock: socket.socket) -> bool:
    """Whether a new caller of the first host's port is a rank. Reads nothing. Blocks."""
    sock.settimeout(_PROVING)
    return sock.recv(1, socket.MSG_PEEK) == GREETING[:1]


class _Call:
    """One rank's connection. Its thread copies what the rank sends."""

    def __init__(self, sock: socket.socket):
        self.sock = sock
        self.partner: _Call | None = None
        self.has_ended = threading.Event()


class Relay:
    """The first host's side.

    Args:
        keys: The ranks' token.
        size: The number of ranks.
        silence: The seconds after which a connection to a silent host is given up.
        on_joined: Called with two ranks whenever they have been joined.
    """

    def __init__(
        self, keys: Keys, size: int, silence: float, on_joined: Callable[[int, int], None]
    ):
        self._keys = keys
        self._size = size
        self._silence = silence
        self._on_joined = on_joined
        self._lock = threading.Lock()
        self._waiting: dict[Request, _Call] = {}

    def serve(self, sock: socket.socket, trust: Callable[[], None]) -> None:
        """Serve a caller until both ranks have closed. A stranger gets no further than the proof.

        Args:
            sock: A connection that `asks_for_relay`. The caller of this method closes it.
            trust: Called once the rank has proved the token.

        Raises:
            OSError: The connection has failed before the proof.
        """
        if (request := self._admit(sock)) is None:
            return
        trust()
        # The usual limits, of 256 on macOS and 1024 on Linux, would do for 5 and 11 ranks.
        allow_open_files(min(1024 + _FILES_OF_A_PAIR * self._size**2 // 2, 65536))
        self._tune(sock)
        call = _Call(sock)
        try:
            self._join(request, call)
            _copy(call)
        finally:
            with self._lock:
                if self._waiting.get(request) is call:
                    del self._waiting[request]
            call.has_ended.set()
        if call.partner is not None:
            with contextlib.suppress(OSError):
                call.partner.sock.shutdown(socket.SHUT_WR)
            call.partner.has_ended.wait()  # its thread still writes to this socket

    def _admit(self, sock: socket.socket) -> Request | None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        head = read_exactly(sock, len(GREETING) + _REQUEST.size, time.monotonic() + _PROVING)
        if not head.startswith(GREETING):
            return None
        # The proof covers the request, so nobody on the way can change the ranks.
        if admit(sock, head, _PROVING, self._keys) is None:
            return None
        request = Request(*_REQUEST.unpack_from(head, len(GREETING)))
        if request.rank == request.other or max(request.rank, request.other) >= self._size:
            return None
        return request

    def _tune(self, sock: socket.socket) -> None:
        sock.settimeout(None)
        sockets.keep_alive(sock, self._silence)
        sockets.limit_unsent(sock, _HELD)
        # A long link needs the large buffer that the system gives it, and loopback doesn't.
        if is_loopback(sock.getpeername()[0]):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _HELD)

    def _join(self, request: Request, call: _Call) -> None:
        answer = request._replace(rank=request.other, other=request.rank)
        with self._lock:
            partner = self._waiting.pop(answer, None)
            if partner is None:
                self._waiting[request] = call
                return
            call.partner = partner
            partner.partner = call
        # This rank first. The other one may speak at once, and its bytes must follow this one.
        for sock in (call.sock, partner.sock):
            with contextlib.suppress(OSError):  # `_copy` finds that
                sock.sendall(_JOINED)
        self._on_joined(request.rank, request.other)


def _copy(call: _Call) -> None:
    """Pass on what a rank sends, until it closes. It sends nothing before it has a partner."""
    with contextlib.suppress(OSError):
        while (piece := call.sock.recv(_HELD)) and call.partner is not None:
            # If the partner has gone, reading goes on. Closing a socket with unread bytes would
            # reset it, and this rank could then miss the partner's last words.
            with contextlib.suppress(OSError):
                call.partner.sock.sendall(piece)

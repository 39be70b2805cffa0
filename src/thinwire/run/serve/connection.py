"""Messages over one blocking socket, with limits on their size and time.

A frame, little endian::

    offset  size  field
    0       3     "TWS"
    3       1     version of the protocol, 4
    4       2     J, bytes of JSON
    6       1     n, number of tensors
    7       J     one message of `protocol`
    7+J     8·n   bytes of each tensor
    …       …     if n > 0, a packet of `thinwire.wire.packet`

The two sides take turns, so one thread uses a socket at a time, as TLS needs. A side that is slowly
receiving sends a zero byte now and then: the sender has long since handed everything to the
network's buffers and would otherwise take it for dead.
"""

from __future__ import annotations

import math
import socket
import struct
import time
import weakref
from collections.abc import Sequence
from typing import TypeVar

import msgspec
import numpy as np
import torch

from thinwire._base.system.sockets import receive_interruptibly
from thinwire.errors import InputError
from thinwire.run.serve.protocol import AnyMessage, ProtocolError, Refusal, RefusedError, printable
from thinwire.wire.packet import Packet, header_nbytes

M = TypeVar("M", bound=AnyMessage)

MIN_RATE = 1000
"""Bytes a second that a message must average, apart from one timeout."""

_MAGIC, _VERSION = b"TWS", 4
_HEAD = struct.Struct("<3sBHB")
_ALIVE = b"\0"
_PIECE = 1 << 16
_DECODER: msgspec.json.Decoder[AnyMessage] = msgspec.json.Decoder(AnyMessage)


def encode(message: AnyMessage, tensors: Sequence[torch.Tensor] = ()) -> list[bytes | memoryview]:
    """The pieces of a frame. Large tensors (1-D) are not copied."""
    text = msgspec.json.encode(message)
    if len(text) >= 1 << 16:
        raise InputError(f"the run's settings take {len(text)} bytes; a message holds 65,535")
    head = _HEAD.pack(_MAGIC, _VERSION, len(text), len(tensors)) + text
    if not tensors:
        return [head]
    header, *buffers = Packet(tuple(tensors)).frames()
    pieces = [head + struct.pack(f"<{len(buffers)}Q", *map(len, buffers)) + header, *buffers]
    return [b"".join(pieces)] if sum(map(len, pieces)) < _PIECE else pieces


class Buffers:
    """Recycles memory of one size: the page faults of new memory cost more than copying it."""

    def __init__(self, size: int = -1):
        self._size = size
        self._free: list[np.ndarray] = []

    def take(self, size: int) -> memoryview:
        """Bytes that come back when nothing refers to them any more."""
        if size != self._size:
            return np.empty(size, np.uint8).data
        try:
            memory = self._free.pop()
        except IndexError:
            memory = np.empty(size, np.uint8)
        weakref.finalize(lent := memory.view(), self._free.append, memory)
        return lent.data

    def copy(self, x: torch.Tensor) -> torch.Tensor:
        """Of a vector, on the host."""
        if not x.numel():
            return x
        return torch.frombuffer(self.take(x.nbytes), dtype=x.dtype).copy_(x)


class Connection:
    """One end of a connection.

    Args:
        sock: connected; the attribute `socket` is replaced when TLS begins.
        timeout: seconds of silence after which the peer is given up.

    Attributes:
        deadline: on `time.monotonic`, when every wait ends, however much has come.
        max_bytes: of the tensors of one received message. None are allowed at first.
        buffers: hold received tensors.
    """

    def __init__(self, sock: socket.socket, timeout: float):
        self.socket = sock
        self.timeout = timeout
        self.deadline = math.inf
        self.max_bytes = 0
        self._due = self._signalled = 0.0
        self._last_sent = 0
        self.buffers = Buffers()

    def send(self, message: AnyMessage, tensors: Sequence[torch.Tensor] = ()) -> None:
        """Send a message. Blocks, and raises OSError if the peer is gone or too slow."""
        pieces = encode(message, tensors)
        self._last_sent = sum(map(len, pieces))
        self._due = time.monotonic() + self.timeout
        # TLS applies the timeout to a whole call, plain TCP returns with what it could send.
        most = None if type(self.socket) is socket.socket else _PIECE
        for piece in pieces:
            view = memoryview(piece)
            while view:
                self._set_timeout()
                count = self.socket.send(view[:most])
                self._due += count / MIN_RATE
                view = view[count:]

    def receive(self, *kinds: type[M]) -> tuple[M, tuple[torch.Tensor, ...]]:
        """Wait for a message of one of these kinds, and its tensors.

        Raises:
            ProtocolError: what came is malformed, too large or of another kind.
            RefusedError: the peer sent a refusal.
            EOFError: the peer closed the connection between messages.
            OSError: the peer is gone, silent or too slow.
        """
        first = self._wait_for_frame()
        self._signalled = time.monotonic()
        self._due = self._signalled + self.timeout
        try:
            return self._frame(first, kinds)
        except TimeoutError:
            raise TimeoutError(f"a message stalled or fell below {MIN_RATE} bytes/s") from None

    def _wait_for_frame(self) -> bytes:
        self._due = time.monotonic() + self.timeout + self._last_sent / MIN_RATE
        first = _ALIVE
        while first == _ALIVE:
            try:
                self._set_timeout()
                first = receive_interruptibly(self.socket, 1)
            except TimeoutError:
                raise TimeoutError(f"no message for {self.timeout:g} s") from None
        if not first:
            raise EOFError("the connection was closed")
        return first

    def _frame(
        self, first: bytes, kinds: tuple[type[M], ...]
    ) -> tuple[M, tuple[torch.Tensor, ...]]:
        magic, version, length, count = _HEAD.unpack(first + self._read(_HEAD.size - 1))
        if magic != _MAGIC:
            raise ProtocolError(f"not thinwire's protocol: a message begins with {magic!r}")
        if version != _VERSION:
            raise ProtocolError(
                f"the two sides use protocol versions {version} and {_VERSION}; install the same "
                "version of thinwire on both"
            )
        try:
            message = _DECODER.decode(self._read(length))
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise ProtocolError(f"malformed message: {printable(str(error))}") from None
        if isinstance(message, Refusal):
            raise RefusedError(printable(message.reason, 600))
        if not isinstance(message, kinds):
            raise ProtocolError(f"unexpected message {type(message).__name__}")
        return message, self._tensors(count) if count else ()

    def _tensors(self, count: int) -> tuple[torch.Tensor, ...]:
        table = self._read(8 * count + header_nbytes(count))
        sizes = struct.unpack_from(f"<{count}Q", table)
        if sum(sizes) > self.max_bytes:
            raise ProtocolError(
                f"a message has {sum(sizes)} bytes of tensors; the limit is {self.max_bytes}"
            )
        buffers = [self.buffers.take(size) for size in sizes]
        try:
            packet = Packet.from_frames([table[8 * count :], *buffers])
        except InputError as error:
            raise ProtocolError(str(error)) from None
        for buffer in buffers:
            self._read_into(buffer)
        return packet.buffers

    def _read(self, size: int) -> bytes:
        data = bytearray(size)
        self._read_into(memoryview(data))
        return bytes(data)

    def _read_into(self, view: memoryview) -> None:
        while view:
            now = self._set_timeout()
            if self.max_bytes and now - self._signalled > self.timeout / 4:
                self._signalled = now
                self.socket.send(_ALIVE)
            count = self.socket.recv_into(view)
            if not count:
                raise ConnectionError("the connection was closed in the middle of a message")
            self._due += count / MIN_RATE
            view = view[count:]

    def _set_timeout(self) -> float:
        now = time.monotonic()
        left = min(self.timeout, self._due - now, self.deadline - now)
        if left <= 0:
            raise TimeoutError("timed out")
        if left != self.socket.gettimeout():
            self.socket.settimeout(left)
        return now

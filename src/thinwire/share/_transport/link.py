"""Frames of bytes in both directions at once, over one connection.

A frame is its size in eight bytes, and then its bytes. An empty frame is a sign of life. One thread
does all reading and writing, because a TLS connection may not be used by two.
"""

from __future__ import annotations

import contextlib
import math
import selectors
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from thinwire._base.system.sockets import hang_up

SILENCE = 90.0
"""Seconds without a byte after which a connection counts as broken."""

ALIGNMENT = 16
"""A tensor begins at a multiple of so many bytes in its frame."""

_BEAT = 0.5
_TURN = 1 << 18
"""Bytes that move in one direction before the other gets its turn."""

_TIMED_FROM = 1 << 16
_TIMED_FRAMES = 64
_MAX_WAITING = 1 << 14
_WOULD_BLOCK = (ssl.SSLWantReadError, ssl.SSLWantWriteError, BlockingIOError)


class LinkClosedError(Exception):
    """The connection is over, and all its frames have been received."""


class Scattered(bytearray):
    """A frame's bytes, of which some tensors lie elsewhere. Each has left a small gap.

    Attributes:
        outside: Each such tensor's bytes, by the position of its gap.
    """

    outside: dict[int, memoryview]

    @staticmethod
    def gap_for(size: int) -> int:
        """The bytes that stand for a tensor. With them, the later ones stay aligned."""
        return ALIGNMENT + size % ALIGNMENT


@dataclass(frozen=True)
class Frame:
    """Received bytes, and when the last of them came, on `time.perf_counter`."""

    data: bytearray
    arrived: float


class Link:
    """One end of a connection. Any thread may use it.

    Args:
        sock: A connected socket, which the link owns from now on.
        limit: The size of the largest frame that is accepted. Reading pauses while more than that
            waits to be received.

    Attributes:
        heard: When the last bytes came, on `time.perf_counter`.
        closed: Set when the connection is over.
        reason: Why it is over.
        arrivals: The size of each recent large frame, and the times of its first and last byte.
    """

    def __init__(self, sock: socket.socket, limit: float = math.inf):
        self.limit = limit
        self.heard = time.perf_counter()
        self.closed = threading.Event()
        self.reason = "the connection was closed"
        self.bytes_sent = 0
        self.bytes_received = 0
        self.arrivals: deque[tuple[int, float, float]] = deque(maxlen=_TIMED_FRAMES)
        self._socket = sock
        self._receive_bytes = _reader_of(sock)
        self._changed = threading.Condition()
        self._outbox: deque[memoryview] = deque()
        self._bytes_queued = 0
        self._inbox: deque[Frame] = deque()
        self._inbox_size = 0
        self._buffer = bytearray(8)
        self._filled = 0
        self._frame_began: float | None = None
        self._transfers: deque[tuple[int, float]] = deque(maxlen=_TIMED_FRAMES)
        self._rates: deque[float] = deque(maxlen=3 * _TIMED_FRAMES)
        self._rate = math.inf
        self._wake_reader, self._wake_writer = socket.socketpair()
        for end in (sock, self._wake_reader, self._wake_writer):
            end.setblocking(False)
        threading.Thread(target=self._run, name="thinwire-link", daemon=True).start()

    @property
    def backlog(self) -> int:
        """The bytes that wait to be sent."""
        return self._bytes_queued - self.bytes_sent

    @property
    def rate(self) -> float:
        """The best recent rate of large frames, in bytes per second. Infinite while unknown."""
        return self._rate

    def post(self, *buffers: bytes | bytearray | memoryview) -> None:
        """Send these bytes as one frame. Never blocks or fails. They may not change afterwards."""
        size = sum(map(len, buffers))
        parts = [size.to_bytes(8), *buffers]
        if size < _TURN:
            parts = [b"".join(parts)]
        with self._changed:
            if self.closed.is_set():
                return
            self._outbox.extend(memoryview(part) for part in parts if len(part))
            self._bytes_queued += 8 + size
            self._wake()

    def receive(self, timeout: float) -> Frame | None:
        """The next frame, or None if none comes in time. Raises `LinkClosedError` at the end."""
        with self._changed:
            self._changed.wait_for(lambda: self._inbox or self.closed.is_set(), timeout)
            if self._inbox:
                if self._is_full():
                    self._wake()
                self._inbox_size -= len(self._inbox[0].data)
                return self._inbox.popleft()
            if self.closed.is_set():
                raise LinkClosedError(self.reason)
        return None

    def close(self, linger: float = 0.0, reason: str = "") -> None:
        """End the connection, after waiting so many seconds at most for the other side to do so."""
        self.reason = reason or self.reason
        self.closed.wait(linger)
        with self._changed:
            self.closed.set()
            self._changed.notify_all()
            self._wake()

    def _wake(self) -> None:
        with contextlib.suppress(OSError):
            self._wake_writer.send(b"\0")

    def _is_full(self) -> bool:
        return self._inbox_size > self.limit or len(self._inbox) > _MAX_WAITING

    def _run(self) -> None:
        try:
            with selectors.DefaultSelector() as selector:
                selector.register(self._wake_reader, selectors.EVENT_READ)
                self._move_bytes(selector)
        except LinkClosedError as error:
            self.reason = str(error)
        except (OSError, ValueError, MemoryError):
            pass
        finally:
            self.close()
            hang_up(self._socket)  # a loader's forked workers hold the socket too
            with self._changed:
                self._outbox.clear()
                for end in (self._socket, self._wake_reader, self._wake_writer):
                    end.close()

    def _move_bytes(self, selector: selectors.BaseSelector) -> None:
        last_beat = time.perf_counter()
        while not self.closed.is_set():
            now = time.perf_counter()
            if now - last_beat >= _BEAT and not self._outbox:
                last_beat = now
                self.post()
            if self._write() + self._read():
                continue
            if now - self.heard > SILENCE:
                raise LinkClosedError(f"nothing came for {SILENCE:g} s")
            self._let_packets_gather()
            events = 0 if self._is_full() else selectors.EVENT_READ
            events |= selectors.EVENT_WRITE if self._outbox else 0
            if events:
                selector.register(self._socket, events)
            selector.select(_BEAT)
            if events:
                selector.unregister(self._socket)
            with contextlib.suppress(BlockingIOError):
                self._wake_reader.recv(4096)

    def _let_packets_gather(self) -> None:
        """Waking for each packet of a slow link would take the processor from the training."""
        missing = min(_TURN, len(self._buffer) - self._filled)
        if missing > 4096 and (seconds := missing / self.rate / 2) > 0.0005:
            time.sleep(min(seconds, 0.01))

    def _write(self) -> int:
        moved = 0
        with contextlib.suppress(*_WOULD_BLOCK):
            while self._outbox and moved < _TURN:
                count = self._socket.send(self._outbox[0][:_TURN])
                moved += count
                self._outbox[0] = self._outbox[0][count:]
                if not self._outbox[0]:
                    self._outbox.popleft()
        self.bytes_sent += moved
        return moved

    def _read(self) -> int:
        """`ssl` reads one record of 16 kB in a call, and takes the GIL back after each.

        A script that is bound by its launches waits whenever this thread has the GIL, so the inner
        loop does nothing but that call.
        """
        moved = 0
        receive = self._receive_bytes
        with contextlib.suppress(*_WOULD_BLOCK):
            while moved < _TURN and not self._is_full():
                part = memoryview(self._buffer)[self._filled :][:_TURN]
                size = len(part)
                done = 0
                try:
                    while done < size and (count := receive(size - done, part[done:])):
                        done += count
                finally:
                    moved += done
                    self._filled += done
                    if done:
                        self.heard = time.perf_counter()
                if done < size:
                    raise LinkClosedError(self.reason)
                if self._filled == len(self._buffer):
                    self._take_buffer()
        self.bytes_received += moved
        return moved

    def _take_buffer(self) -> None:
        """The buffer holds a frame's size and the frame's bytes in turn."""
        self._filled = 0
        if self._frame_began is None:
            size = int.from_bytes(self._buffer)
            if size > self.limit:
                raise LinkClosedError(f"it sent {size:,} bytes at once, more than was expected")
            if size:
                self._buffer = bytearray(size)
                self._frame_began = self.heard
            return
        if len(self._buffer) >= _TIMED_FROM:
            self._note_transfer(len(self._buffer), self.heard - self._frame_began)
            self.arrivals.append((len(self._buffer), self._frame_began, self.heard))
        with self._changed:
            self._inbox.append(Frame(self._buffer, self.heard))
            self._inbox_size += len(self._buffer)
            self._changed.notify_all()
        self._buffer = bytearray(8)
        self._frame_began = None

    def _note_transfer(self, size: int, seconds: float) -> None:
        self._transfers.append((size, seconds))
        size, seconds = map(sum, zip(*self._transfers, strict=True))
        # One short frame shows TCP's slow start, and not the link.
        rate = size / seconds if seconds > 0.5 or (seconds and size > 1 << 20) else math.inf
        # While the script keeps this thread from reading, frames are slower than the link.
        if len(self._transfers) == _TIMED_FRAMES and rate < math.inf:
            self._rates.append(rate)
        self._rate = max([rate, *self._rates])


def _reader_of(sock: socket.socket) -> Callable[[int, Any], int]:
    """Reads so many bytes into a buffer, without the layers of Python that `ssl` puts on top."""
    if isinstance(sock, ssl.SSLSocket):
        return cast(Any, getattr(sock, "_sslobj", None) or sock).read
    return lambda size, buffer: sock.recv_into(buffer, size)

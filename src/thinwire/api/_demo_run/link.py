"""A rate-limited link between two processes of one PC, which needs no root."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from typing import Self

from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.listener import Listener

_PIECE = 32 * 1024
"""Bytes that are passed on at once. Smaller pieces would take processor time from the training."""

_BURST = 0.005
"""Seconds of unused rate that a direction may catch up on, since every sleep ends a little late."""


class Direction:
    """One direction of the link, which all connections share. It has no clock of its own.

    Args:
        bandwidth: Bytes per second.

    Attributes:
        size: The bytes that it has been given so far.
    """

    def __init__(self, bandwidth: float):
        self._bandwidth = bandwidth
        self._lock = threading.Lock()
        self._free_at = 0.0
        self.size = 0

    def reserve(self, size: int, now: float) -> float:
        """Queue so many bytes. Returns the time at which the last of them has crossed."""
        with self._lock:
            self.size += size
            self._free_at = max(self._free_at, now - _BURST) + size / self._bandwidth
            return self._free_at


class Link:
    """Inside a `with`, a port of loopback that leads to the first host at a limited rate.

    Args:
        bandwidth: Bytes per second in each direction.

    Attributes:
        to_first: What the joiner sends.
        to_joiner: What the first host sends.
    """

    def __init__(self, bandwidth: float):
        self.to_first = Direction(bandwidth)
        self.to_joiner = Direction(bandwidth)
        self._listener: Listener | None = None

    def open(self, first_host: Address) -> Address:
        """Begin to carry connections. Returns the address that the joiner must call."""
        listener = self._listener = Listener(Address("127.0.0.1", 0), "")
        listener.start(lambda joiner, _: self._carry(joiner, first_host))
        return listener.address

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._listener is not None:
            self._listener.close()

    def _carry(self, joiner: socket.socket, first_host: Address) -> None:
        with socket.create_connection(first_host) as first:
            for sock in (joiner, first):
                sock.settimeout(None)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                # Loopback's own buffers would take megabytes, and hide the link from the sender.
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * _PIECE)
            arguments = (first, joiner, self.to_joiner)
            answers = threading.Thread(target=_copy, args=arguments, daemon=True)
            answers.start()
            _copy(joiner, first, self.to_first)
            answers.join()


def _copy(source: socket.socket, target: socket.socket, direction: Direction) -> None:
    """Pass on what the source sends, and then its end. Blocks."""
    with contextlib.suppress(OSError):
        while piece := source.recv(_PIECE):
            now = time.monotonic()
            time.sleep(max(0.0, direction.reserve(len(piece), now) - now))
            # If the target has gone, its last bytes must still get through in the other direction.
            with contextlib.suppress(OSError):
                target.sendall(piece)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)

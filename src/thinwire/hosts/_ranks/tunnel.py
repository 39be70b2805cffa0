"""The way to torch's store, which listens on the first host's loopback only.

Ranks unpickle what comes through the store, and the store admits anybody. So each joiner offers a
port of its own loopback, and carries every connection to it over an invited one.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
from collections import deque
from collections.abc import Callable

from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invited import WrongHostError
from thinwire.wire._invitations.listener import Listener
from thinwire.wire._loopback import loopback_address, relay

_SPARE_FOR = 100.0
"""Seconds for which an unused connection is kept. A router may forget one that stays idle."""


class Tunnel:
    """Listens on loopback, and joins each connection to an invited one.

    Args:
        call: makes an invited connection, which takes five round trips.
        expected: so many are made ahead, while the ranks import and load.

    Attributes:
        port: of the listener.
    """

    def __init__(self, call: Callable[[], ssl.SSLSocket], expected: int):
        self._call, self._closed = call, threading.Event()
        self._spare: deque[ssl.SSLSocket] = deque()
        self._listener = Listener(Address(loopback_address(), 0), "/etc/hosts")
        self.port = self._listener.address.port
        self._listener.start(self._carry)
        threading.Thread(target=self._call_ahead, args=(expected,), daemon=True).start()

    def close(self) -> None:
        """End all connections. Blocks while one of a rank is still being made."""
        self._closed.set()
        self._listener.close()

    def _call_ahead(self, count: int) -> None:
        with contextlib.suppress(OSError, WrongHostError):
            while count and not self._closed.is_set():
                self._spare.append(self._call())
                count -= 1
        self._closed.wait(_SPARE_FOR)
        while spare := self._take():
            spare.close()

    def _take(self) -> ssl.SSLSocket | None:
        with contextlib.suppress(IndexError):
            return self._spare.popleft()

    def _carry(self, local: socket.socket, _: Address) -> None:
        self._listener.trust()
        local.settimeout(None)
        if not local.recv(1, socket.MSG_PEEK):  # a rank has only looked whether anybody listens
            return
        with contextlib.suppress(WrongHostError), self._take() or self._call() as remote:
            relay(local, remote)

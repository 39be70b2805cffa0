"""The way to torch's store, which listens on the first host's loopback only.

Ranks unpickle what comes through the store, and the store admits anybody. So each joiner offers a
port of its own loopback, and carries every connection to it over an invited one.
"""

from __future__ import annotations

import contextlib
import selectors
import socket
import ssl
import threading
from collections import deque
from collections.abc import Callable

from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invited import WrongHostError
from thinwire.wire._invitations.listener import Listener

LOOPBACK = "localhost"
"""MASTER_ADDR on every host. Not every build of torch can dial an IPv4 address in digits."""

_SPARE_FOR = 100.0
"""Seconds for which an unused connection is kept. A router may forget one that stays idle."""


def loopback_address() -> str:
    """The address of `LOOPBACK` that torch tries first: IPv6, where this machine has it."""
    with contextlib.suppress(OSError):
        if any(entry[4][0] == "::1" for entry in socket.getaddrinfo(LOOPBACK, None)):
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
            return "::1"
    return "127.0.0.1"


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


def relay(local: socket.socket, remote: ssl.SSLSocket) -> None:
    """Copy bytes both ways until either side closes. Blocks.

    One thread does both, as TLS needs. That is enough for requests and their answers.
    """
    local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    local.settimeout(None)
    remote.settimeout(None)
    # Not `select`, which fails beyond descriptor 1023. A first host that relays may have more.
    with contextlib.suppress(OSError), selectors.DefaultSelector() as selector:
        for sock in (local, remote):
            selector.register(sock, selectors.EVENT_READ, sock)
        while True:
            ready = [remote] if remote.pending() else [key.data for key, _ in selector.select()]
            for source in ready:
                if not (piece := source.recv(1 << 16)):
                    return
                (remote if source is local else local).sendall(piece)

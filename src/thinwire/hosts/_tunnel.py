"""The way to torch's store, which listens on the first host's loopback only.

Ranks unpickle what comes through the store, and the store admits anybody. So each joiner offers a
port of its own loopback, and carries every connection to it over an invited one.
"""

from __future__ import annotations

import contextlib
import select
import socket
import ssl
from collections.abc import Callable

from thinwire.serve.address import Address
from thinwire.serve.invited import WrongHostError
from thinwire.serve.listener import Listener

LOOPBACK = "localhost"
"""MASTER_ADDR on every host. Not every build of torch can dial an IPv4 address in digits."""


def loopback_address() -> str:
    """The address of `LOOPBACK` that torch tries first: IPv6, where this machine has it."""
    with contextlib.suppress(OSError):
        if any(entry[4][0] == "::1" for entry in socket.getaddrinfo(LOOPBACK, None)):
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
            return "::1"
    return "127.0.0.1"


def open_tunnel(call: Callable[[], ssl.SSLSocket]) -> Listener:
    """Listen on loopback, and join each connection to a new one that `call` makes."""
    listener = Listener(Address(loopback_address(), 0), "/etc/hosts")

    def carry(local: socket.socket, _: Address) -> None:
        listener.trust()
        with contextlib.suppress(WrongHostError), call() as remote:
            relay(local, remote)

    listener.start(carry)
    return listener


def relay(local: socket.socket, remote: ssl.SSLSocket) -> None:
    """Copy bytes both ways until either side closes. Blocks.

    One thread does both, as TLS needs. That is enough for requests and their answers.
    """
    local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    local.settimeout(None)
    remote.settimeout(None)
    with contextlib.suppress(OSError):
        while True:
            ready = [remote] if remote.pending() else select.select([local, remote], [], [])[0]
            for source in ready:
                if not (piece := source.recv(1 << 16)):
                    return
                (remote if source is local else local).sendall(piece)

"""What a tunnel to torch's store needs, where that store listens on the first host's loopback.

`launch --ssh` sends this file to hosts that may lack thinwire, so it imports nothing of it.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import socket
import ssl

LOOPBACK = "localhost"
"""MASTER_ADDR on every host. Not every build of torch can dial an IPv4 address in digits."""

OUTER_MASTER = "THINWIRE_MASTER_ADDR"
"""The variable in which `launch --ssh` gives ranks what torchrun's MASTER_ADDR would have been."""


def outer_master(master: str) -> str:
    """The host that MASTER_ADDR stands for, to reach anything there but the store."""
    return os.environ.get(OUTER_MASTER, master) if master == LOOPBACK else master


def loopback_address() -> str:
    """The address of `LOOPBACK` that torch tries first: IPv6, where this machine has it."""
    with contextlib.suppress(OSError):
        if any(entry[4][0] == "::1" for entry in socket.getaddrinfo(LOOPBACK, None)):
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
            return "::1"
    return "127.0.0.1"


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

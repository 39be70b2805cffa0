"""Connecting the processes of a run, each to all others, once they know of each other."""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Sequence

from thinwire.errors import RendezvousError
from thinwire.wire._address import HOW_TO_CHOOSE, PORTS, dial
from thinwire.wire._channel import tune
from thinwire.wire._generation import Card
from thinwire.wire.handshake import admit, prove

_SLICE = 0.25
_PROVING = 5.0
"""Seconds that a caller has for its proof."""

FIREWALL = (
    "a firewall, or the wrong interface? MASTER_PORT and the ports at which the processes listen "
    f"must be open between the hosts ({PORTS}=29600-29631 chooses them); {HOW_TO_CHOOSE}"
)


class Contact(Card, kw_only=True):
    """What a process tells the others.

    Attributes:
        address: at which it listens.
        port: likewise.
        chosen: whether somebody has asked for that address.
        settings: what must be equal.
        hosts: of a process that comes late: the host of each rank, as rank 0 knows them then.
    """

    address: str
    port: int
    chosen: bool
    settings: dict[str, str]
    hosts: tuple[str, ...] = ()


def connect_all(
    contacts: Sequence[Contact],
    rank: int,
    listener: socket.socket,
    until: float,
    check: Callable[[], None],
) -> tuple[dict[int, socket.socket], dict[int, socket.socket]]:
    """Dial the lower ranks, accept the higher ones; each proves that it has the token.

    Args:
        contacts: of all, by rank.
        rank: of this process.
        listener: of this process.
        until: in `time.monotonic()`.
        check: raises what another rank has failed of.

    Returns:
        Two connections to each other rank: for messages, and for signs of life.

    Raises:
        RendezvousError: naming who can't be reached, or hasn't called.
    """
    size = len(contacts)
    sockets: dict[int, socket.socket] = {}  # the second of a rank under a number beyond all ranks
    try:
        for contact in contacts[:rank]:
            for number in (0, size):
                sockets[number + contact.rank] = call(contact, contacts[rank], number, until)
        while len(sockets) < 2 * (size - 1):
            found = accept(listener, contacts[rank].token)
            if found is not None:
                caller, sock = found
                if caller < 2 * size and caller % size > rank and caller not in sockets:
                    sockets[caller] = sock
                else:
                    sock.close()  # a stranger
                continue
            check()
            if time.monotonic() > until:
                higher = contacts[rank + 1 :]
                absent = [c for c in higher if not {c.rank, size + c.rank} <= sockets.keys()]
                listed = ", ".join(f"{c.rank} ({c.address})" for c in absent)
                raise RendezvousError(
                    f"rank {rank}: no connection came from rank {listed}; {FIREWALL}"
                )
    except BaseException:
        for sock in sockets.values():
            sock.close()
        raise
    messages = {caller: sock for caller, sock in sockets.items() if caller < size}
    return messages, {c - size: sock for c, sock in sockets.items() if c >= size}


def call(
    contact: Contact, own: Contact, number: int, until: float, patience: float = 2.0
) -> socket.socket:
    """A connection to another rank, which knows it by the caller's rank plus this number. Blocks
    until that rank accepts, for which it has `patience` seconds beyond `until`."""
    left = max(1.0, until - time.monotonic())
    try:
        with contextlib.ExitStack() as failed:
            sock = failed.enter_context(dial(contact.address, contact.port, own.address, left))
            prove(sock, contact.token, number + own.rank, left + patience)
            failed.pop_all()
    except OSError as error:
        raise RendezvousError(
            f"rank {own.rank} ({own.address}) cannot reach rank {contact.rank} at "
            f"{contact.address}:{contact.port} ({error}); {FIREWALL}"
        ) from error
    tune(sock)
    return sock


def accept(listener: socket.socket, ticket: bytes) -> tuple[int, socket.socket] | None:
    """Whoever calls next, with the number that it gives; None if nobody does for a moment, or one
    who does not know the token."""
    listener.settimeout(_SLICE)
    try:
        sock, _ = listener.accept()
    except TimeoutError:
        return None
    number = admit(sock, ticket, _PROVING)
    if number is None:
        return None
    tune(sock)
    return number, sock

"""Connecting the processes of a run, each to all others, once they know of each other."""

from __future__ import annotations

import contextlib
import math
import socket
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial

from thinwire.errors import RendezvousError
from thinwire.wire._address import HOW_TO_CHOOSE, PORTS, dial
from thinwire.wire._channel import tune
from thinwire.wire._encrypted import EncryptedSocket
from thinwire.wire._generation import Card, Notes
from thinwire.wire._place import is_encrypted, is_invited
from thinwire.wire.handshake import admit, prove
from thinwire.wire.store import NO_WAY

_SLICE = 0.25
_PROVING = 5.0
"""Seconds that a caller has for its proof."""

_DIALLING = 8.0
"""Seconds without an answer after which the other direction is tried."""

FIREWALL = (
    "a firewall, or the wrong interface? MASTER_PORT and the ports at which the processes listen "
    f"must be open between the hosts ({PORTS}=29600-29631 chooses them); {HOW_TO_CHOOSE}. "
    f"{NO_WAY}"
    if not is_invited()
    else "a firewall must let in all the ports that the launchers have named"
)


class Contact(Card, kw_only=True):
    """What a process tells the others.

    Attributes:
        address: at which it listens.
        port: likewise.
        chosen: whether somebody has asked for that address.
        settings: what must be equal.
        hosts: of a process that comes late: the host of each rank, as rank 0 knows them then.
        note: what it brings to a conference.
        fingerprint: that of its certificate, if the run has TLS.
    """

    address: str
    port: int
    chosen: bool
    settings: dict[str, str]
    hosts: tuple[str, ...] = ()
    note: bytes = b""
    fingerprint: bytes = b""


def connect_all(
    contacts: Sequence[Contact],
    rank: int,
    listener: socket.socket,
    until: float,
    check: Callable[[], None],
    notes: Notes,
    key: Callable[[str], str],
) -> tuple[dict[int, socket.socket], dict[int, socket.socket]]:
    """Dial the lower ranks, accept the higher ones; each proves that it has the token.

    A lower rank that can't be dialled, as behind NAT or a firewall, is asked to call back.

    Args:
        contacts: of all, by rank.
        rank: of this process.
        listener: of this process.
        until: in `time.monotonic()`.
        check: raises what another rank has failed of.
        notes: where the ranks ask to be called back.
        key: gives the keys of this meeting there.

    Returns:
        Two connections to each other rank: for messages, and for signs of life.

    Raises:
        RendezvousError: naming who can't be reached, or hasn't called.
    """
    size, own = len(contacts), contacts[rank]
    sockets: dict[int, socket.socket] = {}  # the second of a rank under a number beyond all ranks
    call_backs: dict[int, Future[None]] = {}
    unreachable: dict[str, RendezvousError] = {}

    def call_twice(contact: Contact) -> None:
        # Both are dialled at once, which saves three of their six round trips.
        dialled = partial(call, contact, own, until=until, dialling=_DIALLING)
        second = pool.submit(dialled, size)
        try:
            sockets[contact.rank] = dialled(0)
        except BaseException:
            second.add_done_callback(lambda done: done.exception() or done.result().close())
            raise
        sockets[size + contact.rank] = second.result()

    def call_back(contact: Contact, reason: str) -> None:
        try:
            call_twice(contact)
        except RendezvousError as error:
            raise RendezvousError(f"{reason.removesuffix(f'; {FIREWALL}')}, and {error}") from None

    # In threads: the rank that is called back may first need this one to accept a third.
    pool = ThreadPoolExecutor(2 * size)
    try:
        for contact in contacts[:rank]:
            try:
                if error := unreachable.get(contact.host):  # its other ranks would take as long
                    raise error
                call_twice(contact)
            except RendezvousError as error:
                unreachable[contact.host] = error
                notes.set(key(f"call/{contact.rank}/{rank}"), str(error).encode())
        while len(sockets) < 2 * (size - 1):
            callers = _accept_together(listener, own.token, 2 * size)
            for caller, sock in callers:
                if caller < 2 * size and caller % size != rank and caller not in sockets:
                    sockets[caller] = sock
                else:
                    sock.close()  # a stranger
            if callers:
                continue
            check()
            others = (c for c in contacts if c is not own)
            absent = [c for c in others if not {c.rank, size + c.rank} <= sockets.keys()]
            for contact in absent:
                if outcome := call_backs.get(contact.rank):
                    if outcome.done():
                        outcome.result()
                elif contact.rank > rank and (
                    reason := notes.get(key(f"call/{rank}/{contact.rank}"))
                ):
                    call_backs[contact.rank] = pool.submit(call_back, contact, reason.decode())
            if absent and time.monotonic() > until:
                listed = ", ".join(f"{c.rank} ({c.address})" for c in absent)
                raise next(iter(unreachable.values()), None) or RendezvousError(
                    f"rank {rank}: no connection came from rank {listed}; {FIREWALL}"
                )
    except BaseException:
        for sock in list(sockets.values()):
            sock.close()
        raise
    finally:
        pool.shutdown(wait=False)
    for caller, sock in sockets.items():
        # Nothing between two ranks of a host reaches the network. A sign of life is one constant
        # byte, which a helper process sends.
        needs_tls = caller < size and contacts[caller].host != own.host
        if isinstance(sock, EncryptedSocket) and not needs_tls:
            sockets[caller] = sock.without_tls()
    messages = {caller: sock for caller, sock in sockets.items() if caller < size}
    return messages, {c - size: sock for c, sock in sockets.items() if c >= size}


def call(
    contact: Contact,
    own: Contact,
    number: int,
    until: float,
    patience: float = 2.0,
    dialling: float = math.inf,
) -> socket.socket:
    """A connection to another rank, which knows it by the caller's rank plus this number. Blocks
    until that rank accepts, for which it has `patience` seconds beyond `until`. Its host must
    answer within `dialling` seconds."""
    left = max(1.0, until - time.monotonic())
    try:
        with contextlib.ExitStack() as failed:
            where = contact.address, contact.port
            if where == (own.address, own.port):  # two containers may have one address
                raise ConnectionError("that is this rank's own address")
            sock = failed.enter_context(dial(*where, own.address, min(left, dialling)))
            if is_encrypted():
                sock = failed.enter_context(EncryptedSocket(sock))
                sock.call(contact.fingerprint, left + patience)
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
    sock = _next_call(listener, _SLICE)
    return sock and _admitted(sock, ticket)


def _accept_together(
    listener: socket.socket, ticket: bytes, most: int
) -> list[tuple[int, socket.socket]]:
    """As `accept`, with those who call meanwhile. One by one, each would add a round trip."""
    if (sock := _next_call(listener, _SLICE)) is None:
        return []
    with ThreadPoolExecutor(most) as pool:
        proofs = [pool.submit(_admitted, sock, ticket)]
        while wait(proofs, timeout=0.002).not_done:
            while len(proofs) < most and (sock := _next_call(listener, 0.001)):
                proofs.append(pool.submit(_admitted, sock, ticket))
    return [caller for proof in proofs if (caller := proof.result())]


def _next_call(listener: socket.socket, timeout: float) -> socket.socket | None:
    listener.settimeout(timeout)
    with contextlib.suppress(TimeoutError):
        return listener.accept()[0]


def _admitted(sock: socket.socket, ticket: bytes) -> tuple[int, socket.socket] | None:
    if is_encrypted():
        sock = EncryptedSocket(sock)
        try:
            sock.answer(_PROVING)
        except OSError:
            sock.close()
            return None
    number = admit(sock, ticket, _PROVING)
    if number is None:
        return None
    tune(sock)
    return number, sock

"""Connecting the processes of a run, each to all others, once they know of each other."""

from __future__ import annotations

import contextlib
import math
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial

from thinwire.errors import RendezvousError
from thinwire.wire._address import HOW_TO_CHOOSE, PORTS, dial
from thinwire.wire._channel import tune
from thinwire.wire._encrypted import EncryptedSocket
from thinwire.wire._generation import Card, Notes
from thinwire.wire._place import is_encrypted, is_invited
from thinwire.wire._relay import RELAY_ONLY, Request, call_relay, is_relay_only, relay_address
from thinwire.wire.handshake import admit, prove
from thinwire.wire.store import NO_WAY

_SLICE = 0.25
_GLANCE = 0.004
_PROVING = 5.0
"""Seconds that a caller has for its proof."""

_DIALLING = 8.0
"""Seconds without an answer after which the other direction is tried."""

_BRIEF_DIALLING = 1.5
"""The same where the relay remains. A firewall is then no error, and mustn't delay the start for
long. TCP repeats a lost call after one second."""

_ANSWERING = 4.0
"""Seconds in which a rank must then answer. Docker Desktop and some VPNs accept every call."""

_blocked: dict[tuple[str, str], str] = {}
"""Why one host can't call another. A rank meets the others several times, and waits only once."""

_Pair = tuple[socket.socket, socket.socket]
"""The connections between two ranks: for messages, and for signs of life."""

FIREWALL = (
    "a firewall, or the wrong interface? MASTER_PORT and the ports at which the processes listen "
    f"must be open between the hosts ({PORTS}=29600-29631 chooses them); {HOW_TO_CHOOSE}. "
    f"{NO_WAY}"
    if not is_invited()
    else "check the host's firewall, and the interface that --interface names"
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

    A lower rank that can't be dialled, as behind NAT or a firewall, is asked to call back. If
    that fails too, the ranks of `run --hosts` meet at the first host (`_relay.py`).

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
    mesh = _Mesh(contacts, contacts[rank], listener, until, notes, key)
    try:
        mesh.connect(check)
    except BaseException:
        _close(sock for pair in mesh.pairs.values() for sock in pair)
        raise
    finally:
        mesh.give_up_rest()
    messages: dict[int, socket.socket] = {}
    lines: dict[int, socket.socket] = {}
    for other, (message, line) in sorted(mesh.pairs.items()):
        # Nothing between two ranks of a host reaches the network. A sign of life is one constant
        # byte, which a helper process sends.
        is_local = contacts[other].host == contacts[rank].host
        messages[other] = _without_tls(message) if is_local else message
        lines[other] = _without_tls(line)
    return messages, lines


class _Mesh:
    """One rank's attempts to connect. Each has a thread, and this thread accepts meanwhile.

    Of two ranks, the higher one calls first. If that fails, it asks the lower one to call back, and
    waits at the relay. The lower one goes there if its call fails too.

    Attributes:
        pairs: The finished connections, by the other rank.
    """

    def __init__(
        self,
        contacts: Sequence[Contact],
        own: Contact,
        listener: socket.socket,
        until: float,
        notes: Notes,
        key: Callable[[str], str],
    ):
        self._contacts = contacts
        self._own = own
        self._size = len(contacts)
        self._listener = listener
        self._until = until
        self._notes = notes
        self._key = key
        self._relay = relay_address()
        # Rank 0 has the store on its own host, so it can soon see a request to call back.
        self._slice = _SLICE if own.rank else _SLICE / 10
        self._pool = ThreadPoolExecutor(2 * self._size)
        self._is_over = threading.Event()
        self._calls: dict[int, Future[_Pair]] = {}
        self._relayed: dict[int, Future[_Pair]] = {}
        self._reasons: dict[int, str] = {}  # why direct calls with a rank have failed
        self._accepted: dict[int, socket.socket] = {}  # a rank's second one is at its number + size
        self.pairs: dict[int, _Pair] = {}

    def connect(self, check: Callable[[], None]) -> None:
        """Fill `pairs`. Blocks."""
        rank = self._own.rank
        for contact in self._contacts[:rank]:
            self._calls[contact.rank] = self._pool.submit(self._call_directly, contact)
        checked = time.monotonic()
        while True:
            self._collect()
            absent = [c for c in self._contacts if c.rank != rank and c.rank not in self.pairs]
            if not absent:
                return
            if self._accept() or any(other < rank for other in self._calls):
                checked = time.monotonic()  # each look into the store costs round trips
            if time.monotonic() - checked < self._slice:
                continue
            check()
            for contact in absent:
                self._call_back_if_asked(contact)
            checked = time.monotonic()
            # An attempt ends by itself soon after that time, and knows more.
            if checked > self._until and not (self._calls or self._relayed):
                listed = ", ".join(f"{c.rank} ({c.address})" for c in absent)
                reasons = [self._reasons[c.rank] for c in absent if c.rank in self._reasons]
                silence = f"rank {rank}: no connection came from rank {listed}; {FIREWALL}"
                raise RendezvousError(reasons[0] if reasons else silence)

    def give_up_rest(self) -> None:
        """Close all that hasn't become one of `pairs`, also if it is connected later."""
        self._is_over.set()
        _close(self._accepted.values())
        for attempt in (*self._calls.values(), *self._relayed.values()):
            _discard(attempt)
        self._pool.shutdown(wait=False)

    def _accept(self) -> bool:
        """Whether a rank has called."""
        # While an attempt of this rank is under way, its end must be seen soon.
        patience = _GLANCE if self._calls or self._relayed else self._slice
        callers = _accept_together(self._listener, self._own.token, 2 * self._size, patience)
        for number, sock in callers:
            other = number % self._size
            is_known = number in self._accepted or other in self.pairs
            if number >= 2 * self._size or other == self._own.rank or is_known:
                sock.close()  # a stranger
                continue
            self._accepted[number] = sock
            if other in self._accepted and other + self._size in self._accepted:
                self.pairs[other] = (
                    self._accepted.pop(other),
                    self._accepted.pop(other + self._size),
                )
        return bool(callers)

    def _collect(self) -> None:
        """Take the attempts that have ended, and begin what follows a failure."""
        for other in [other for other, attempt in self._calls.items() if attempt.done()]:
            try:
                self.pairs[other] = self._calls.pop(other).result()
            except RendezvousError as error:
                self._after_failure(self._contacts[other], str(error))
        for other in [other for other, attempt in self._relayed.items() if attempt.done()]:
            attempt = self._relayed.pop(other)
            if other in self.pairs:  # it has called back
                _discard(attempt)
            else:
                self.pairs[other] = attempt.result()

    def _after_failure(self, contact: Contact, reason: str) -> None:
        other = contact.rank
        rank = self._own.rank
        if other < rank:
            self._reasons[other] = reason
            self._notes.set(self._key(f"call/{other}/{rank}"), reason.encode())
        else:
            first = self._reasons[other].removesuffix(f"; {FIREWALL}")
            self._reasons[other] = f"{first}, and {reason}"
        if self._may_relay(contact):
            self._relayed[other] = self._pool.submit(self._twice, self._call_by_relay, contact)
        elif other > rank:
            raise RendezvousError(self._reasons[other])

    def _call_back_if_asked(self, contact: Contact) -> None:
        other = contact.rank
        if other < self._own.rank or other in self._reasons:
            return
        if reason := self._notes.get(self._key(f"call/{self._own.rank}/{other}")):
            self._reasons[other] = reason.decode()
            self._calls[other] = self._pool.submit(self._call_directly, contact)

    def _may_relay(self, contact: Contact) -> bool:
        return self._relay is not None and contact.host != self._own.host

    # In the attempts' threads.

    def _twice(self, connect: Callable[[Contact, int], socket.socket], contact: Contact) -> _Pair:
        """Both connections are made at once, which saves half of their round trips."""
        line = self._pool.submit(connect, contact, 1)
        try:
            message = connect(contact, 0)
        except BaseException:
            line.add_done_callback(lambda done: done.exception() or done.result().close())
            raise
        try:
            return message, line.result()
        except BaseException:
            message.close()
            raise

    def _call_directly(self, contact: Contact) -> _Pair:
        if not self._may_relay(contact):
            return self._twice(partial(self._dial, _DIALLING, math.inf), contact)
        if is_relay_only():
            raise RendezvousError(f"{RELAY_ONLY} forbids a direct call to rank {contact.rank}")
        hosts = self._own.host, contact.host
        if hosts in _blocked:
            raise RendezvousError(_blocked[hosts])
        try:
            return self._twice(partial(self._dial, _BRIEF_DIALLING, _ANSWERING), contact)
        except RendezvousError as error:
            _blocked[hosts] = str(error)
            raise

    def _dial(
        self, dialling: float, answering: float, contact: Contact, line: int
    ) -> socket.socket:
        number = line * self._size
        return call(contact, self._own, number, self._until, dialling=dialling, answering=answering)

    def _call_by_relay(self, contact: Contact, line: int) -> socket.socket:
        assert self._relay is not None
        own = self._own
        lower = min(own, contact, key=lambda card: card.rank)
        request = Request(own.rank, contact.rank, line, lower.token)
        try:
            sock = call_relay(self._relay, request, self._until, self._is_over)
            if lower is contact:
                return _introduce(sock, contact, line * self._size + own.rank, _PROVING, _PROVING)
            if (caller := _admitted(sock, own.token)) is None:
                raise ConnectionError("its proof has failed")
            return caller[1]
        except OSError as error:
            raise RendezvousError(
                f"rank {own.rank} can't reach rank {contact.rank}, neither directly nor through "
                f"the first host at {self._relay} ({error})"
            ) from error


def _close(sockets: Iterable[socket.socket]) -> None:
    for sock in sockets:
        sock.close()


def _discard(attempt: Future[_Pair]) -> None:
    attempt.add_done_callback(lambda done: done.exception() or _close(done.result()))


def _without_tls(sock: socket.socket) -> socket.socket:
    return sock.without_tls() if isinstance(sock, EncryptedSocket) else sock


def call(
    contact: Contact,
    own: Contact,
    number: int,
    until: float,
    patience: float = 2.0,
    dialling: float = math.inf,
    answering: float = math.inf,
) -> socket.socket:
    """A connection to another rank, which knows it by the caller's rank plus this number. Blocks
    until that rank accepts, for which it has `patience` seconds beyond `until`. Its host must
    answer within `dialling` seconds, and the rank itself within `answering` more."""
    left = max(1.0, until - time.monotonic())
    try:
        where = contact.address, contact.port
        if where == (own.address, own.port):  # two containers may have one address
            raise ConnectionError("that is this rank's own address")
        sock = dial(*where, own.address, min(left, dialling))
        proving = left + patience
        return _introduce(sock, contact, number + own.rank, min(answering, proving), proving)
    except OSError as error:
        raise RendezvousError(
            f"rank {own.rank} ({own.address}) cannot reach rank {contact.rank} at "
            f"{contact.address}:{contact.port} ({error}); {FIREWALL}"
        ) from error


def _introduce(
    sock: socket.socket, contact: Contact, number: int, answering: float, proving: float
) -> socket.socket:
    """The caller's side of `_admitted`. After an OSError the socket is closed.

    Only the wait for the first answer may be short. A caller that gave up after its proof would
    leave the other rank with a connection that it takes for good.
    """
    with contextlib.ExitStack() as failed:
        failed.enter_context(sock)
        if is_encrypted():
            sock = failed.enter_context(EncryptedSocket(sock))
            sock.call(contact.fingerprint, answering)
        else:
            sock.settimeout(answering)
            sock.recv(1, socket.MSG_PEEK)
        prove(sock, contact.token, number, proving)
        failed.pop_all()
    tune(sock)
    return sock


def accept(listener: socket.socket, ticket: bytes) -> tuple[int, socket.socket] | None:
    """Whoever calls next, with the number that it gives; None if nobody does for a moment, or one
    who does not know the token."""
    sock = _next_call(listener, _SLICE)
    return sock and _admitted(sock, ticket)


def _accept_together(
    listener: socket.socket, ticket: bytes, most: int, patience: float = _SLICE
) -> list[tuple[int, socket.socket]]:
    """As `accept`, with those who call meanwhile. One by one, each would add a round trip."""
    if (sock := _next_call(listener, patience)) is None:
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

"""How the processes of a run find and accept each other.

torchrun (or whatever set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT) gives a key-value store.
Each process leaves a card there: where it listens, and what it has been told. Rank 0 compares them
and admits all at once; then they connect. What differs is named on every rank: the first that sees
it leaves a verdict in the store for the others.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

import msgspec
from torch.distributed import PrefixStore, Store  # pyright: ignore[reportPrivateImportUsage]

from thinwire._version import __version__
from thinwire.errors import RendezvousError
from thinwire.wire._address import (
    HOW_TO_CHOOSE,
    choose_address,
    host_id,
    is_loopback,
    listen,
    names_loopback,
    source_address,
)
from thinwire.wire._connections import Contact, connect_all
from thinwire.wire._encrypted import own_fingerprint
from thinwire.wire._generation import Generation, Notes, own_card
from thinwire.wire._late_join import LateJoin
from thinwire.wire._place import (
    TLS,
    Place,
    is_encrypted,
    is_invited,
    place_from_environment,
)
from thinwire.wire._waiting import meets_all_ranks
from thinwire.wire._warning import warn
from thinwire.wire.store import open_store, reachable_master

T = TypeVar("T")


_FAREWELL = 3.0
_CONNECTING = 30.0
"""Seconds in which all must have connected once they have come."""

_VERDICT_EVERY = 0.3
"""Seconds of waiting between two looks for a verdict, each of which costs round trips."""

_ADMITTED_SOON = 0.25
"""Seconds in which a rank that has just come asks only whether it is admitted. They end before the
first look for a verdict, which may be that of an earlier start."""

_num_meetings = 0
_number = 0
"""Of the start of the run to which this process belongs since it first met the others."""


@dataclass(kw_only=True)
class Meeting:
    """Who takes part, with an open connection to each.

    Attributes:
        sockets: by process, non-blocking.
        lines: likewise, for signs of life only.
        names: process and host of each rank, for messages.
        hosts: by rank, equal for processes that share loopback.
        store: the run's key-value store under a prefix of this meeting; None when alone.
        late_join: where processes may come late. One that has is connected to rank 0 only.
        ranks_in_run: by rank, for messages, where only some ranks of the run take part.
    """

    rank: int = 0
    size: int = 1
    sockets: dict[int, socket.socket] = field(default_factory=dict)
    lines: dict[int, socket.socket] = field(default_factory=dict)
    names: dict[int, str] = field(default_factory=dict)
    hosts: dict[int, str] = field(default_factory=dict)
    store: Store | None = None
    late_join: LateJoin | None = None
    ranks_in_run: dict[int, int] = field(default_factory=dict)

    def among(self, ranks: Sequence[int]) -> Meeting:
        """The meeting of these ranks alone. It closes the connections to the others."""

        def renumbered(table: dict[int, T]) -> dict[int, T]:
            return {new: table[old] for new, old in enumerate(ranks) if old in table}

        for other, connection in [*self.sockets.items(), *self.lines.items()]:
            if other not in ranks:
                connection.close()
        return Meeting(
            rank=ranks.index(self.rank),
            size=len(ranks),
            sockets=renumbered(self.sockets),
            lines=renumbered(self.lines),
            names=renumbered(self.names),
            hosts=renumbered(self.hosts),
            store=self.store and PrefixStore(f"among/{ranks[0]}", self.store),
            ranks_in_run=dict(enumerate(ranks)),
        )


@meets_all_ranks
def meet(
    settings: Mapping[str, str],
    *,
    interface: str | None = None,
    deadline: float = 1800.0,
    warn_after: float = 10.0,
    watch: Callable[[list[int], int], None] | None = None,
    allow_late: bool = False,
) -> Meeting:
    """Find all processes of the run and connect to each.

    Args:
        settings: what must be equal on all ranks; the version of thinwire and the world size are
            added.
        interface: name or address of the network to use; by default THINWIRE_INTERFACE, else the
            one that leads to MASTER_ADDR.
        deadline: seconds until all must have come.
        warn_after: seconds after which it is said who hasn't.
        watch: called on rank 0 while ranks are waited for, with those that have come and the world
            size; says who is missing instead.
        allow_late: whether a process may join after the run has begun.

    Raises:
        RendezvousError: naming who never came or cannot be reached, or what differs and where.
    """
    global _num_meetings, _number
    place = place_from_environment()
    if place is None or (place.size == 1 and not allow_late):
        return Meeting(size=1)
    until = time.monotonic() + deadline
    _num_meetings += 1
    master = reachable_master(place)
    store = open_store(place, master, until)
    notes = Notes(store, place)
    generation = Generation(notes, place, "thinwire", _num_meetings, _number)
    rendezvous = _Rendezvous(place, notes, generation, until, warn_after, watch)
    meeting = rendezvous.run(settings, interface, master, allow_late)
    _number = generation.number
    meeting.store = PrefixStore(notes.prefix + generation.key("run"), store)
    return meeting


@meets_all_ranks
def meet_in(store: Store, place: Place, interface: str | None, deadline: float) -> Meeting:
    """As `meet`, in a store that all ranks have opened, and apart from the script's meetings."""
    notes = Notes(store, place)
    generation = Generation(notes, place, "thinwire-backend", repeats=True)
    rendezvous = _Rendezvous(place, notes, generation, time.monotonic() + deadline, 20.0, None)
    return rendezvous.run({}, interface, place.master, allow_late=False)


Share = Callable[[str, bytes], list[bytes]]
"""Takes a topic and this rank's note on it, and waits for the notes of all ranks, by rank."""


@meets_all_ranks
def confer(
    store: Store,
    place: Place,
    interface: str | None,
    deadline: float,
    note: bytes,
    talk: Callable[[list[Contact], Share], T],
) -> T:
    """Meet as `meet` does, but in a given store, and talk there instead of connecting.

    Args:
        store: that all ranks have opened.
        place: of this process.
        interface: as for `meet`.
        deadline: seconds until all must have come.
        note: that the others find on this rank's card.
        talk: gets each rank's host and the address that `meet` would take. If it raises a
            RendezvousError on one rank, the ranks that wait for that one raise the same.
    """
    notes = Notes(store, place)
    generation = Generation(notes, place, "thinwire-conference", repeats=True)
    until = time.monotonic() + deadline
    return _Rendezvous(place, notes, generation, until, 20.0, None).confer(interface, note, talk)


class _Rendezvous:
    """One meeting, step by step."""

    def __init__(
        self,
        place: Place,
        notes: Notes,
        generation: Generation,
        until: float,
        warn_after: float,
        watch: Callable[[list[int], int], None] | None,
    ):
        self._place = place
        self._notes = notes
        self._generation = generation
        self._until = until
        self._began = time.monotonic()
        self._warn_at = warn_after
        self._watch = watch
        self._taken = False
        self._late_join: LateJoin | None = None

    @property
    def _late(self) -> bool:
        return self._late_join is not None and self._late_join.requested

    def run(
        self, settings: Mapping[str, str], interface: str | None, master: str, allow_late: bool
    ) -> Meeting:
        place = self._place
        interface = interface or os.environ.get("THINWIRE_INTERFACE") or None
        listener: socket.socket | None = None
        try:
            alone = place.one_host and not allow_late and not names_loopback(master)
            address = choose_address(interface, "127.0.0.1" if alone else master)
            listener = listen(os.environ.get("THINWIRE_LISTEN") or address, 2 * place.size)
            mine = self._card(address, listener, interface is not None, settings)
            if allow_late:
                self._late_join = LateJoin(self._notes, self._generation, mine, listener)
            cards = self._follow(mine) if place.rank else self._lead(mine)
            if isinstance(cards, socket.socket):
                listener = None  # `LateJoin` closes it when the others have called
                return Meeting(
                    rank=place.rank, size=place.size, sockets={0: cards}, late_join=self._late_join
                )
            self._until = time.monotonic() + _CONNECTING
            cards, listener = self._leave_loopback(cards, listener)
            cards, check, key = _as_reached(cards, mine), self._check_verdict, self._generation.key
            sockets, lines = connect_all(
                cards, place.rank, listener, self._until, check, self._notes, key
            )
        except RendezvousError as error:
            if self._taken or self._late:  # the others are not to be disturbed
                raise
            raise RendezvousError(self._tell_all(str(error))) from error
        finally:
            if listener is not None:
                listener.close()
        names = {card.rank: f"pid {card.pid} at {card.address}" for card in cards}
        return Meeting(
            rank=place.rank,
            size=place.size,
            sockets=sockets,
            lines=lines,
            names=names,
            hosts={card.rank: card.host for card in cards},
            late_join=self._late_join,
        )

    def confer(
        self, interface: str | None, note: bytes, talk: Callable[[list[Contact], Share], T]
    ) -> T:
        place = self._place
        interface = interface or os.environ.get("THINWIRE_INTERFACE") or None
        try:
            address = choose_address(interface, place.master)
            with listen(address, 1) as listener:
                mine = self._card(address, listener, interface is not None, {})
                mine.note = note
                cards = self._follow(mine) if place.rank else self._lead(mine)
                assert isinstance(cards, list)
                self._until = time.monotonic() + 2 * _CONNECTING
                cards, other = self._leave_loopback(cards, listener)
                other.close()
            return talk(cards, self._share)
        except RendezvousError as error:
            if self._taken:
                raise
            raise RendezvousError(self._tell_all(str(error))) from None

    def _share(self, topic: str, note: bytes) -> list[bytes]:
        """Rank 0 collects the notes, so that the others each wait for one key only. Of two ranks,
        each reads the other's, which is there a round trip sooner."""
        notes, key, place = self._notes, self._generation.key, self._place
        notes.set(key(f"{topic}/{place.rank}"), note)
        if place.rank == 0 or place.size == 2:
            reads = (partial(notes.get, key(f"{topic}/{rank}")) for rank in range(place.size))
            found = [note if r == place.rank else self._wait(read) for r, read in enumerate(reads)]
            if place.size > 2:
                notes.set(key(topic), msgspec.json.encode(found))
            return found
        return msgspec.json.decode(self._wait(partial(notes.get, key(topic))), type=list[bytes])

    def _card(
        self, address: str, listener: socket.socket, chosen: bool, settings: Mapping[str, str]
    ) -> Contact:
        common = {
            "version of thinwire": __version__,
            "world size": str(self._place.size),
            "byte order": sys.byteorder,
            TLS: "1" if is_encrypted() else "",
        }
        return Contact(
            **own_card(self._place),
            address=address,
            port=listener.getsockname()[1],
            chosen=chosen,
            settings={**common, **settings},
            fingerprint=own_fingerprint() if is_encrypted() else b"",
        )

    # Who takes part.

    def _come(self, card: bytes) -> None:
        other = self._generation.come(f"rank/{self._place.rank}", card)
        if other:
            self._taken = True
            raise RendezvousError(self._doubled(other))

    def _doubled(self, other: str) -> str:
        return (
            f"another process has already joined as rank {self._place.rank}: {other}; does another "
            f"run use MASTER_PORT = {self._place.port}?"
        )

    def _lead(self, mine: Contact) -> list[Contact]:
        """Rank 0: wait for all, compare, and let them go on."""
        self._come(msgspec.json.encode(mine))
        size, cards = self._place.size, {0: mine}

        def complete() -> list[Contact] | None:
            known = len(cards) == size
            for rank in range(1, size):
                if known or rank not in cards:  # a restarted process has replaced its card
                    self._read(rank, cards)
            _leave_out_ended(cards)
            # Compared as they come: a rank that was told another world size waits in vain.
            listed = [cards[rank] for rank in sorted(cards)]
            self._compare(listed)
            if self._watch is not None:
                self._watch(sorted(cards), size)
            self._generation.moved()
            return listed if known and len(cards) == size else None

        found = self._wait(complete)
        told = [msgspec.structs.replace(card, settings={}) for card in found]
        self._generation.admit(map(msgspec.json.encode, told))
        return found

    def _follow(self, mine: Contact) -> list[Contact] | socket.socket:
        """Another rank: wait for rank 0's word, in the newest start of the run; or for its call,
        where that has begun without this process."""
        card = msgspec.json.encode(mine)
        self._come(card)
        soon = time.monotonic() + _ADMITTED_SOON

        def admitted() -> list[Contact] | socket.socket | None:
            begun = self._late_join is not None and self._generation.begun()
            cards = self._generation.admitted(card)
            if cards is not None:
                return msgspec.json.decode(cards, type=list[Contact])
            if self._generation.number and time.monotonic() < soon:
                return None
            if self._generation.moved():
                self._come(card)
            elif begun and self._late_join is not None:
                return self._late_join.request()
            return None

        return self._wait(admitted)

    def _wait(self, look: Callable[[], T | None]) -> T:
        """Ask again and again, until there is an answer, a verdict, or no time left."""
        # All ranks wait for rank 0, and the store is on its host.
        pause, longest = 0.005, 0.2 if self._place.rank else 0.02
        checked = looked = time.monotonic()
        while (found := look()) is None:
            elapsed = (now := time.monotonic()) - self._began
            if now > min(checked + _VERDICT_EVERY, self._until):
                self._check_verdict()
                checked = time.monotonic()
            if now > self._until:
                raise RendezvousError(self._missing())
            if elapsed > self._warn_at:
                self._warn_at = 2 * elapsed
                self._warn(elapsed)
            time.sleep(max(0.0, looked + pause - time.monotonic()))  # a far store is pause enough
            pause, looked = min(longest, 2 * pause), time.monotonic()
        return found

    def _read(self, rank: int, cards: dict[int, Contact]) -> None:
        text = self._notes.get(self._generation.key(f"rank/{rank}"))
        if text is not None:
            cards[rank] = msgspec.json.decode(text, type=Contact)

    def _present(self) -> dict[int, Contact]:
        cards: dict[int, Contact] = {}
        for rank in range(self._place.size):
            self._read(rank, cards)
        return cards

    def _missing(self) -> str:
        """Who keeps this process from going on."""
        rank, size, cards = self._place.rank, self._place.size, self._present()
        # Rank 0's word counts: the place of a process that has since ended may be this one's now.
        admitted = self._notes.get(self._generation.key("admitted")) or b"[]"
        cards |= {card.rank: card for card in msgspec.json.decode(admitted, type=list[Contact])}
        mine = cards.get(rank)
        if mine is not None and (mine.pid, mine.host) != (os.getpid(), host_id()):
            return self._doubled(f"process {mine.pid} at {mine.address}")
        absent = ", ".join(str(r) for r in range(size) if r not in cards)
        if not absent:
            return f"rank {rank} of {size}: all ranks joined, but one has stopped responding"
        return f"rank {rank} of {size}: these ranks never joined: {absent}{self._hints()}"

    def _hints(self) -> str:
        place, text = self._place, self._notes.refusals()
        if names_loopback(place.master) and not (place.agent_store or place.one_host):
            text += f"; with MASTER_ADDR = {place.master} only ranks of this machine can connect"
        elif place.port and not (place.one_host or is_invited()):
            text += f"; they must be able to reach {place.master}:{place.port}"
        return text

    def _warn(self, elapsed: float) -> None:
        """Say who is waited for; the first of those that are here does."""
        size, cards = self._place.size, self._present()
        absent = ", ".join(str(r) for r in range(size) if r not in cards)
        if absent and not self._late and self._watch is None and min(cards) == self._place.rank:
            warn(
                f"rank {self._place.rank} has waited {elapsed:.0f} s for rank {absent} to join; "
                f"{self._place.launcher} started {size} processes{self._hints()}"
            )

    def _compare(self, cards: list[Contact]) -> None:
        first = cards[0]
        for card in cards[1:]:
            for key in [*first.settings, *(k for k in card.settings if k not in first.settings)]:
                ours, theirs = first.settings.get(key), card.settings.get(key)
                if ours != theirs:
                    raise RendezvousError(
                        f"the ranks differ in {key}: {ours!r} on rank {first.rank} "
                        f"({first.address}), {theirs!r} on rank {card.rank} ({card.address})"
                    )

    # Connecting.

    def _leave_loopback(
        self, cards: list[Contact], listener: socket.socket
    ) -> tuple[list[Contact], socket.socket]:
        """Where the run spans hosts, who would listen on loopback takes the address from which it
        reaches another host: Debian gives a host's own name the address 127.0.1.1."""
        local = [card for card in cards if is_loopback(card.address)]
        invited = is_invited()  # its launchers have met at these addresses
        if not local or invited or all(card.host == cards[0].host for card in cards):
            return cards, listener
        away = {
            card.rank: next(
                (c.address for c in cards if c.host != card.host and c not in local), ""
            )
            for card in local
        }
        stuck = [str(card.rank) for card in local if card.chosen or not away[card.rank]]
        if stuck:
            raise RendezvousError(
                f"the run spans {len(dict.fromkeys(c.host for c in cards))} hosts, but rank "
                f"{', '.join(stuck)} would listen on the loopback address, which other hosts "
                f"cannot reach; {HOW_TO_CHOOSE}"
            )
        rank, key = self._place.rank, self._generation.key
        if rank in away:
            try:
                address = source_address(away[rank])
            except OSError as error:
                raise RendezvousError(
                    f"rank {rank}: no route to {away[rank]} ({error}); {HOW_TO_CHOOSE}"
                ) from error
            listener.close()
            listener = listen(address, 2 * len(cards))
            where = address, listener.getsockname()[1]
            self._notes.set(key(f"address/{rank}"), msgspec.json.encode(where))
        cards = list(cards)
        for card in local:
            note = self._wait(lambda r=card.rank: self._notes.get(key(f"address/{r}")))
            address, port = msgspec.json.decode(note, type=tuple[str, int])
            cards[card.rank] = msgspec.structs.replace(card, address=address, port=port)
        return cards, listener

    # The verdict: the first error is told to all, so that each names the same.

    def _check_verdict(self) -> None:
        if self._late:
            return
        for key in self._generation.keys("verdict"):
            text = self._notes.get(key)
            if text is not None:
                raise RendezvousError(text.decode())

    def _tell_all(self, text: str) -> str:
        """Leave a verdict, unless there is one, and return it; whoever hosts the store stays until
        the others have read it."""
        notes, key = self._notes, self._generation.key
        with contextlib.suppress(RendezvousError):  # the store is gone, with whoever could read
            text = notes.replace(key("verdict"), b"", text.encode()).decode()
            notes.add(key("told"), 1)
            if self._place.rank == 0 and not self._place.agent_store:
                # Ranks that are still starting are to find the verdict, not a closed port.
                until = min(self._until, time.monotonic() + _FAREWELL)
                while notes.add(key("told"), 0) < self._place.size and time.monotonic() < until:
                    time.sleep(0.02)
        return text


def _as_reached(cards: list[Contact], mine: Contact) -> list[Contact]:
    """Under `run --hosts`, the first host has the address at which this host's launcher reached it.

    Its ranks know another one if they are behind forwarded ports, or if it is in several networks.
    """
    address, first = os.environ.get("THINWIRE_FIRST_ADDRESS"), cards[0].host
    if not address or mine.host == first:
        return cards
    return [msgspec.structs.replace(c, address=address) if c.host == first else c for c in cards]


def _leave_out_ended(cards: dict[int, Contact]) -> None:
    """Forget the processes whose launcher has restarted others since: it is about to end them."""
    newest: dict[tuple[str, int], int] = {}
    for card in cards.values():
        launcher = card.host, card.launcher
        newest[launcher] = max(newest.get(launcher, 0), card.attempt)
    for card in list(cards.values()):
        if card.attempt < newest[card.host, card.launcher]:
            del cards[card.rank]

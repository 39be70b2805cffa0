"""Lets a run go on without a host, in such a way that all survivors agree on what it sent.

Only rank 0 decides that a rank is lost. Another rank whose connection ends tells rank 0, and waits.
A message for all ranks goes through rank 0, which passes it on at once. Its verdict follows on the
same connections, so each survivor gets exactly those of a lost rank's messages that rank 0 has got.

    rank 2 ── message for all ──► rank 0 ── rank 2's message ──► rank 1
           ── (connection ends) ─►       ── "rank 2 is lost" ──►

`_survivors.py` builds exchanges on that. docs/internals/decisions/0013-lost-joiners.md says why.
"""

from __future__ import annotations

import enum
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import NoReturn, Protocol

import msgspec

from thinwire.errors import PeerDiedError
from thinwire.wire._channel import Channel, encode, encode_packet
from thinwire.wire._loop import Loop
from thinwire.wire.base import ANY
from thinwire.wire.packet import Packet

SUSPECT, VERDICT = 16, 17
"""Kinds of control frames, beside those of `_channel.py`."""

ALL = 2**32 - 1
"""As a frame's destination: every rank."""


class FailureKind(enum.IntEnum):
    """What the other ranks must know of a rank's failure. It travels beside the text."""

    OTHER = 0
    DEADLOCK = 1
    """The scripts wait for each other, and may never wake; see `_deadlock.py`."""
    NEEDS_LOST_RANK = 2
    """It has failed for lack of a lost rank's values, so the run must not go on without it too."""


_refusals: set[str] = set()
"""The messages that `refuse` has raised in this process."""


def refuse(name: str, rank: int) -> NoReturn:
    """An exchange can't do without a lost rank. On whichever rank this fails, the run ends."""
    message = f"rank {rank} is lost, and {name} needs the lost rank's values"
    _refusals.add(message)
    raise PeerDiedError(rank, message)


def needs_lost_rank(error: BaseException) -> bool:
    """Whether an error is one that `refuse` has raised, or quotes one.

    Its class can't tell: on the way through torch's futures, an error keeps only its message.
    """
    return any(message in str(error) for message in list(_refusals))


class _Transport(Protocol):
    """What is needed here of a `Transport`."""

    rank: int
    size: int
    hosts: tuple[int, ...] | None
    channels: dict[int, Channel]
    loop: Loop

    @property
    def loss(self) -> object: ...
    def died(self, process: int, cause: int, text: str, kind: FailureKind) -> None: ...
    def leave_behind(self, rank: int) -> None: ...


class Decider:
    """Says for all connections of rank 0's process whether the run goes on without a host.

    Args:
        may_go_on: whether it could now. It is called by any thread, and must not block.
        on_lost: called likewise, with the host's ranks and what has happened, if the run goes on.
    """

    def __init__(self, may_go_on: Callable[[], bool], on_lost: Callable[[list[int], str], None]):
        self._may_go_on = may_go_on
        self._on_lost = on_lost
        self._lost: dict[int, str] = {}
        self._has_refused = False
        self._members: list[LostRanks] = []
        self._lock = threading.Lock()

    def lose(self, ranks: Sequence[int], text: str, needs_lost_rank: bool) -> bool:
        """Go on without these ranks, unless the run can't. Returns whether it does.

        Args:
            ranks: Those of one host.
            text: What has happened to them.
            needs_lost_rank: Whether one of them has failed for lack of a rank that was lost before.
        """
        with self._lock:
            new = [rank for rank in ranks if rank not in self._lost]
            if not new:
                return True
            self._has_refused = self._has_refused or needs_lost_rank or not self._may_go_on()
            if self._has_refused:
                return False
            self._lost.update(dict.fromkeys(new, text))
            self._on_lost(new, text)
            for member in self._members:
                member.drop_soon(new, text)
            return True

    def refuse(self) -> None:
        """Rank 0 has failed, so the ranks that end now aren't lost."""
        self._has_refused = True

    def add(self, member: LostRanks) -> None:
        """Connections have been opened."""
        with self._lock:
            self._members.append(member)
            for rank, text in self._lost.items():
                member.drop_soon([rank], text)

    def remove(self, member: LostRanks) -> None:
        """They are being closed."""
        with self._lock:
            self._members = [other for other in self._members if other is not member]


_decider: Decider | None = None


def allow_lost_hosts(decider: Decider | None) -> None:
    """Let the connections that this process opens from now on outlive a host, or with None no
    longer. All ranks call, and only rank 0's decider is asked."""
    global _decider
    _decider = decider


def lost_hosts_are_allowed() -> bool:
    """Whether `allow_lost_hosts` holds."""
    return _decider is not None


class LostRanks:
    """The ranks that one set of connections has gone on without. The loop's lock is held.

    Attributes:
        ranks: in the order in which they were lost, which is the same on all survivors.
    """

    def __init__(self, transport: _Transport):
        assert _decider is not None
        self.ranks: tuple[int, ...] = ()
        self._transport = transport
        self._decider = _decider
        self._num_sent = 0
        self._num_received: Counter[int] = Counter()
        self._num_at_goodbye: dict[int, int] = {}
        self._num_reported: Counter[tuple[int, bytes]] = Counter()
        if transport.rank == 0:
            _decider.add(self)

    def on_abort(self) -> None:
        """This process ends early."""
        self._decider.refuse()

    def close(self) -> None:
        """The connections end."""
        self._decider.remove(self)

    # Messages for all.

    def count_sent(self) -> None:
        """This rank has sent one by way of rank 0."""
        self._num_sent += 1

    def pass_on(self, src: int, key: bytes, packet: Packet) -> None:
        """One has come. Rank 0 sends it to the others."""
        self._num_received[src] += 1
        if self._transport.rank == 0:
            for rank, channel in self._transport.channels.items():
                if rank != src and channel.open:
                    channel.send(encode_packet(src, ALL, key, packet))

    def goodbye(self) -> bytes:
        """What this rank's goodbye carries, since it may overtake those messages."""
        return msgspec.msgpack.encode(self._num_sent)

    def has_ended(self, src: int, goodbye: bytes | None = None) -> bool:
        """Whether an endpoint has said goodbye, now or earlier, and all its messages have come."""
        if goodbye is not None:
            self._num_at_goodbye[src] = msgspec.msgpack.decode(goodbye, type=int)
        return self._num_at_goodbye.get(src) == self._num_received[src]

    # Lost ranks.

    def suspect(self, rank: int, text: str, kind: FailureKind = FailureKind.OTHER) -> bool:
        """The connection to a rank has ended. Returns False if that ends the run."""
        transport = self._transport
        hosts = transport.hosts or range(transport.size)
        if rank in self.ranks:
            return True
        if hosts[rank] == 0 or transport.loss is not None:
            return False
        if transport.rank:
            first = transport.channels[0]
            first.send(encode(SUSPECT, transport.rank, 0, _payload([rank], text, kind, True)))
            return first.open and not first.leaving
        # A host's launcher ends all its ranks when one has failed.
        ranks = [other for other in range(transport.size) if hosts[other] == hosts[rank]]
        if self._decider.lose(ranks, text, kind is FailureKind.NEEDS_LOST_RANK):
            self._drop(ranks, text)
            return True
        self._tell_all([rank], text, kind, goes_on=False)
        return False

    def told(self, channel: Channel, frame: int, payload: bytes) -> None:
        """Take in a `SUSPECT` or a `VERDICT`."""
        transport = self._transport
        layout = tuple[list[int], str, FailureKind, bool]
        ranks, text, kind, goes_on = msgspec.msgpack.decode(payload, type=layout)
        if frame == SUSPECT and transport.rank == 0:
            if not self.suspect(ranks[0], text, kind):
                transport.died(ranks[0], ranks[0], text, kind)
        elif frame == VERDICT and channel.peer == 0:
            if transport.rank in ranks:
                text = f"the run has left this rank behind: {text}"
                transport.died(0, transport.rank, text, kind)
            elif goes_on:
                self._drop(ranks, text)
            else:
                transport.died(ranks[0], ranks[0], text, kind)

    def drop_soon(self, ranks: Sequence[int], text: str) -> None:
        """Go on without these ranks. The caller may hold the lock of any connections, or none."""
        self._transport.loop.spawn(partial(self._drop_with_lock, ranks, text))

    def _drop_with_lock(self, ranks: Sequence[int], text: str) -> None:
        with self._transport.loop.lock:
            self._drop(ranks, text)

    def _drop(self, ranks: Sequence[int], text: str) -> None:
        transport = self._transport
        new = [rank for rank in ranks if rank not in self.ranks]
        if new and transport.rank == 0:
            self._tell_all(new, text, FailureKind.OTHER, goes_on=True)
        self.ranks = (*self.ranks, *new)
        for rank in new:
            transport.leave_behind(rank)

    def _tell_all(self, ranks: Sequence[int], text: str, kind: FailureKind, goes_on: bool) -> None:
        for channel in self._transport.channels.values():
            if channel.open:
                channel.send(encode(VERDICT, 0, 0, _payload(ranks, text, kind, goes_on)))

    def departure(self, endpoint: int, src: int, key: bytes, needs: Sequence[int]) -> int | None:
        """The lost rank that a wait without a packet returns, if any.

        Args:
            endpoint: the one that waits.
            src: the sender. Waits for `ANY` with one key learn of each lost rank once.
            key: the wait's tag, as it travels.
            needs: further ranks, any of which ends the wait by being lost.
        """
        if (rank := next((x for x in self.ranks if x == src or x in needs), None)) is not None:
            return rank
        reported = self._num_reported[endpoint, key]
        if src != ANY or reported == len(self.ranks):
            return None
        self._num_reported[endpoint, key] += 1
        return self.ranks[reported]


def _payload(ranks: Sequence[int], text: str, kind: FailureKind, goes_on: bool) -> bytes:
    return msgspec.msgpack.encode((ranks, text[:2000], kind, goes_on))

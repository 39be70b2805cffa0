"""Exchanges that end alike on all survivors, if a rank is lost while they are under way.

A small value for all ranks goes by `post_to_all`, and a wait for a lost rank's returns no packet.
Anything else runs in `among_survivors`. Where no rank may be lost, both are the plain exchange.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar, cast

from thinwire.errors import PeerDiedError
from thinwire.wire.among import Among
from thinwire.wire.base import Comm, Posted, Tag
from thinwire.wire.packet import Packet

if TYPE_CHECKING:
    from thinwire.wire.sockets import SocketComm

Result = TypeVar("Result")

_DONE = "done among the survivors"


def lost_ranks(comm: Comm) -> tuple[int, ...]:
    """The ranks that the run has gone on without. Two survivors learn of one at different times."""
    return cast("SocketComm", comm).lost if comm.may_lose else ()


def living_ranks(comm: Comm) -> list[int]:
    """The other ones."""
    lost = lost_ranks(comm)
    return [rank for rank in range(comm.size) if rank not in lost]


def post_to_all(comm: Comm, ranks: Sequence[int], packet: Packet, tag: Tag) -> list[Posted]:
    """Send a small packet to these other ranks. If this rank is lost, all of them get it or none.

    Further ranks may get it too. It keeps its order only among the packets that are sent this way.
    """
    if comm.may_lose and comm.rank and comm.size > 2 and ranks:
        return [cast("SocketComm", comm).post_through_first(packet, tag)]
    return [comm.post(rank, packet, tag) for rank in ranks]


def among_survivors(comm: Comm, program: Callable[[Comm], Result]) -> Result:
    """Run an exchange among the living ranks, and again if one is lost meanwhile. All ranks call.
    Blocks.

    With three or more of them, it ends only when rank 0 says that all have their results. That
    costs a round trip.

    Args:
        comm: this rank's endpoint.
        program: gets a communicator of those ranks, numbered anew from 0. It must keep what a
            second call needs.
    """
    if not comm.may_lose:
        return program(comm)
    while True:
        survivors = _Survivors(cast("SocketComm", comm))
        try:
            result = program(survivors)
            if survivors.size <= 2 or survivors.agree():
                return result
        except PeerDiedError:
            if len(lost_ranks(comm)) == comm.size - survivors.size:
                raise


class _Survivors(Among):
    """The ranks that live now. Each wait ends if one is lost, and their tags are never reused."""

    def __init__(self, comm: SocketComm):
        living = living_ranks(comm)
        self._needing = comm.needing(living)
        super().__init__(self._needing, living, comm.size - len(living))

    def until(self, done: Callable[[], bool]) -> None:
        self._needing.until(done)

    def agree(self) -> bool:
        """Return whether all keep their results, or raise as a wait does. Blocks."""
        nothing = Packet((), kind="control")
        if self.rank:
            self.post(0, nothing, _DONE)
            self.wait(0, _DONE)
            return True
        for rank in range(1, self.size):
            self.wait(rank, _DONE)
        # A rank that had been told of a lost one first would have begun again.
        return self._needing.post_unless_lost(nothing, self._tag(_DONE))

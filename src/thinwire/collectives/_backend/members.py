"""The ranks of a process group, as the communicator of one operation."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TypeVar, cast

from thinwire.collectives._backend.errors import DeadlineError
from thinwire.collectives._backend.estimates import StandIn, refuse
from thinwire.wire._survivors import among_survivors, lost_ranks, post_to_all
from thinwire.wire._waiting import whole_package_waits
from thinwire.wire.among import Among
from thinwire.wire.base import ANY, LOOK, Arrival, Comm, Posted, Tag
from thinwire.wire.packet import Packet
from thinwire.wire.sockets import SocketComm

Result = TypeVar("Result")

whole_package_waits(__name__)


class Members(Among):
    """A group's ranks. Each wait ends at the group's timeout, and the last posts are remembered.

    Args:
        comm: the operation's endpoint in the run.
        ranks: the members' ranks in `comm`.
        timeout: seconds for which one packet is awaited.
        stand_in: that of the block in which the operation was called, if any.

    Attributes:
        goes_on: whether operations may do without a lost rank. The survivors agree through rank 0
            of the run, so that takes a group of all ranks.
        last_posts: the last packet for each receiver, by its rank in the run.
    """

    def __init__(
        self, comm: Comm, ranks: Sequence[int], timeout: float, stand_in: StandIn | None = None
    ):
        super().__init__(comm, ranks)
        self.stand_in = stand_in
        self.goes_on = comm.may_lose and list(ranks) == list(range(comm.size))
        self.last_posts: dict[int, Posted] = {}
        self._timeout = timeout

    def post(
        self, dst: int, packet: Packet, tag: Tag = 0, *, after: Posted | None = None
    ) -> Posted:
        """See `Comm`."""
        posted = super().post(dst, packet, tag, after=after)
        self.last_posts[self.rank_in_run(dst)] = posted
        return posted

    def wait(self, src: int = ANY, tag: Tag = 0, deadline: float | None = None) -> Arrival:
        """See `Comm`."""
        return super().wait(src, tag, deadline or self._timeout)

    def post_to_all(self, packet: Packet, tag: Tag) -> None:
        """Send a small packet to all others, in a group that `goes_on`."""
        others = [rank for rank in range(self.size) if rank != self.rank]
        posts = post_to_all(self._comm, others, packet, tag)
        self.last_posts.update(zip(others, posts, strict=False))

    def post_to_self(self, packet: Packet, tag: Tag) -> None:
        """Leave a packet for this rank's own `poll`."""
        cast(SocketComm, self._comm).post_to_self(packet, tag)

    def packet_of(self, src: int, tag: str, timeout: float | None = None) -> Packet | None:
        """The next packet of a member, or None if it is lost and the group `goes_on`. Blocks."""
        timeout = self._timeout if timeout is None else timeout
        packet = self._comm.wait(self._ranks[src], tag, timeout).packet
        if packet is None and not self.goes_on:
            refuse(tag, self.rank_in_run(src))
        return packet

    def poll(self, src: int, tag: str, key: str) -> Packet | None:
        """The packet that a member's task of this key has sent, or None. Doesn't block."""
        return cast(SocketComm, self._comm).poll(self._ranks[src], tag, key)

    def until(self, done: Callable[[], bool], pause: float = LOOK) -> None:
        """See `SocketComm`."""
        cast(SocketComm, self._comm).until(done, pause)

    def until_timeout(self, done: Callable[[], bool], what: str) -> None:
        """As `until`, for at most the group's timeout."""
        deadline = time.monotonic() + self._timeout
        self.until(lambda: done() or time.monotonic() > deadline)
        if not done():
            raise DeadlineError(f"rank {self._comm.rank} waited {self._timeout:g} s for {what}")

    def among_survivors(self, program: Callable[[Members], Result]) -> Result:
        """Run an exchange among the living members, of a group that `goes_on`. Blocks."""

        def run(living: Comm) -> Result:
            members = Members(living, range(living.size), self._timeout)
            members.last_posts = self.last_posts
            return program(members)

        return among_survivors(self._comm, run)

    def all_of_them(self, name: str) -> Members:
        """The group for an exchange in which members pass on each other's values. If one is lost,
        it fails on all, since a survivor might else wait for another that has given up."""
        if not self._comm.may_lose:
            return self
        for rank in lost_ranks(self._comm):
            if rank in self._ranks:
                refuse(name, rank)
        needing = cast(SocketComm, self._comm).needing(self._ranks)
        members = Members(needing, self._ranks, self._timeout)
        members.last_posts = self.last_posts
        return members

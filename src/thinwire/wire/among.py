"""Some workers of a run as a communicator of their own."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from thinwire.cluster.spec import number_hosts
from thinwire.errors import PeerDiedError
from thinwire.wire.base import ANY, Arrival, Comm, Posted, Tag, Task, Work
from thinwire.wire.meter import Meter
from thinwire.wire.packet import Packet


class Among(Comm):
    """Workers ranked anew from 0, with strict losses.

    Args:
        comm: the endpoint of one of them.
        ranks: theirs in `comm`.
        number: keeps the messages apart from those of a group with another number.
    """

    def __init__(self, comm: Comm, ranks: Sequence[int], number: int | None = None):
        self._comm, self._ranks, self._number = comm, ranks, number
        self.rank, self.size, self.num_servers = ranks.index(comm.rank), len(ranks), 0
        self.losses = "strict"
        if (hosts := comm.hosts) is not None:
            self.hosts = number_hosts(hosts[rank] for rank in ranks)
        self.simulated, self.phases = comm.simulated, comm.phases
        if number is not None and comm.meetings is not None:
            self.meetings = comm.meetings.setdefault(("among", number), {})

    @property
    def meter(self) -> Meter:  # pyright: ignore[reportIncompatibleVariableOverride]
        """See `Comm`. Not kept, because a simulated script's is a copy that costs a request."""
        return self._comm.meter

    def rank_in_run(self, rank: int) -> int:
        """The rank of one of these workers in the whole run."""
        comm, outer = self._comm, self._ranks[rank]
        return comm.rank_in_run(outer) if isinstance(comm, Among) else outer

    @property
    def step(self) -> int:
        """See `Comm`."""
        return self._comm.step

    @step.setter
    def step(self, value: int) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self._comm.step = value

    def now(self) -> float:
        """See `Comm`."""
        return self._comm.now()

    def post(
        self, dst: int, packet: Packet, tag: Tag = 0, *, after: Posted | None = None
    ) -> Posted:
        """See `Comm`."""
        return self._comm.post(self._ranks[dst], packet, self._tag(tag), after=after)

    def wait(self, src: int = ANY, tag: Tag = 0, deadline: float | None = None) -> Arrival:
        """See `Comm`; an error names the rank in the whole run."""
        while True:
            came = self._comm.wait(
                ANY if src == ANY else self._ranks[src], self._tag(tag), deadline
            )
            if not came.departed:
                return came._replace(src=self._ranks.index(came.src), tag=tag)
            if came.src in self._ranks:
                raise PeerDiedError(came.src, f"rank {came.src} has left at step {self.step}")

    def _tag(self, tag: Tag) -> Any:
        return tag if self._number is None else (self._number, tag)

    def sleep(self, seconds: float) -> None:
        """See `Comm`."""
        self._comm.sleep(seconds)

    def spend(self, work: Work) -> None:
        """See `Comm`."""
        self._comm.spend(work)

    def start(self, program: Callable[[Comm], Any], key: str) -> Task:
        """See `Comm`."""
        return self._comm.start(lambda comm: program(Among(comm, self._ranks, self._number)), key)

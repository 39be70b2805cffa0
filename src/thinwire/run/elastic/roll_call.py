"""Who takes part in the next steps. All members report to rank 0, which decides and answers."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import msgspec

from thinwire.cluster import Node
from thinwire.errors import PeerDiedError, ThinwireError
from thinwire.run.elastic.handover import receive_tree, send_tree
from thinwire.wire.base import Comm
from thinwire.wire.entrance import Contact, Entrance


class Decision(msgspec.Struct, array_like=True, kw_only=True):
    """Rank 0's answer.

    Attributes:
        number: grows whenever the programs begin again.
        members: ranks that train from here on.
        living: these, and those whose machines are away but will be asked again.
        joining: members that need rank 0's state.
        leaving: ranks that hand their memories to rank 0.
        back: all return to the last roll call, because a member died in between.
        over: the training has ended.
        newcomer: a new process, to be connected with all.
        now: rank 0's clock.
    """

    number: int = 0
    members: list[int]
    living: list[int]
    joining: list[int] = []
    leaving: list[int] = []
    back: bool = False
    over: bool = False
    newcomer: Contact | None = None
    now: float = 0.0


class RollCall:
    """One rank's side.

    Args:
        comm: with elastic losses.
        nodes: by rank.
        note: on rank 0, takes what the user should know.
        entrance: for new processes; None on the virtual cluster.

    Attributes:
        last: the decision in force.
        quits: set to have this rank leave at the next roll call.
    """

    def __init__(
        self,
        comm: Comm,
        nodes: Sequence[Node],
        note: Callable[[str], None],
        entrance: Entrance | None = None,
    ):
        self._comm, self._nodes, self._note, self._entrance = comm, nodes, note, entrance
        ranks = list(range(comm.size)) if entrance is None else entrance.founders
        self.last = Decision(members=[] if entrance and entrance.late else ranks, living=ranks)
        self.quits = False
        self._step: int | None = None

    def attend(self, step: int = 0, *, lost: int | None = None, ended: bool = False) -> Decision:
        """Report, if this rank is a member, and learn the next decision. Blocks.

        Args:
            step: steps done.
            lost: the rank whose departure has interrupted them.
            ended: whether the method's program has returned.

        Raises:
            PeerDiedError: rank 0 is gone.
        """
        comm = self._comm
        comm.depend_on(())
        if comm.rank == 0:
            self.last = self._lead(step, lost, ended)
            return self.last
        member = comm.rank in self.last.members
        if member:
            send_tree(comm, 0, (lost, self.quits), "here")
        told = receive_tree(comm, 0, "decision", None if member or comm.simulated else math.inf)
        if told is None:
            raise PeerDiedError(
                0,
                f"rank {comm.rank} has lost rank 0. Either rank 0 has ended, or it dropped this "
                "rank for not answering; in that case start this command again to rejoin",
            )
        self.last = decision = msgspec.convert(told, Decision)
        if comm.rank not in (*decision.living, *decision.leaving):
            raise ThinwireError(
                f"rank {comm.rank} is left out, because another rank has lost its connection to "
                "it: start this command again to rejoin"
            )
        if self._entrance is not None and decision.newcomer is not None:
            self._entrance.meet(decision.newcomer, decision.living, decision.now)
        return decision

    def _lead(self, step: int, lost: int | None, ended: bool) -> Decision:
        comm, last = self._comm, self.last
        reports = {rank: receive_tree(comm, rank, "here") for rank in last.members[1:]}
        missed = {lost, *(report[0] for report in reports.values() if report)} - {None}
        dead = [rank for rank, report in reports.items() if report is None or rank in missed]
        back = bool(missed)
        living = [rank for rank in last.living if rank not in dead]
        present = [rank for rank in last.members if rank not in dead]
        new = Decision(number=last.number, members=present, living=living, back=back)
        new.now, new.over = comm.now(), ended and not back
        if not new.over:
            self._regroup(new, [rank for rank, report in reports.items() if report and report[1]])
        resumed = self._step is None and bool(step)  # only rank 0 has read the checkpoint
        if not back:
            self._step = step
        self._tell_user(new, dead)
        if resumed:
            new.joining = new.members[1:]
        if back or dead or new.joining or new.leaving:
            new.number += 1
        for rank in sorted({*last.living, *new.living} - {0}):
            if rank in last.members or rank in new.members or new.over or new.newcomer:
                send_tree(comm, rank, new, "decision")
        return new

    def _regroup(self, new: Decision, quitting: Sequence[int]) -> None:
        """Let ranks leave and join."""
        present, living = new.members, set(new.living)
        if self._entrance is not None and not quitting:
            new.newcomer = self._entrance.admit(set(range(self._comm.size)) - living)
        if new.newcomer is not None:
            living.add(new.newcomer.rank)
        new.living = sorted(living.difference(quitting))
        new.members = [
            rank
            for rank in new.living
            if not any(start <= new.now < end for start, end in self._nodes[rank].away)
        ]
        new.joining = [rank for rank in new.members if rank not in present]
        new.leaving = [rank for rank in present if rank not in new.members]

    def _tell_user(self, new: Decision, dead: Sequence[int]) -> None:
        events = {"died": dead, "left": new.leaving, "joined": new.joining}
        words = [
            f"rank {rank} ({self._nodes[rank].name}) {what}"
            for what, ranks in events.items()
            for rank in ranks
        ]
        if words:
            count = f"{len(new.members)} of {self._comm.size} workers"
            self._note(f"{', '.join(words)}: continuing from step {self._step} with {count}")

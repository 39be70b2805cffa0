"""Lets ranks that go by speed wait for each other, whatever their script does.

A rank that is waited for may itself wait in a collective of the script, or have ended. So each rank
announces these too, and a wait ends when it learns of one.
"""

from __future__ import annotations

import contextlib
import copy
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from thinwire.errors import ThinwireError
from thinwire.loop.core._catching_up import before_waiting
from thinwire.loop.core._loop import Loop
from thinwire.loop.observer._calls import Collective
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.runtime.control import packed, unpacked
from thinwire.methods.serving import step_away
from thinwire.wire._survivors import lost_ranks, post_to_all
from thinwire.wire.packet import Packet

_TAG = "place in the script"

_FAILING = 5.0
"""Seconds after which a rank that has left its loop is taken not to have failed."""


class _Notice(NamedTuple):
    steps: int = 0
    collectives: int = 0
    has_left: bool = False
    is_lost: bool = False


class Peers:
    """What this rank knows of the others' places in the script.

    Args:
        loops: of one model.
        meets: whether the ranks will wait for each other here. If not, only a server is told.
        before_meeting: called before this rank waits at a meeting.

    Attributes:
        collectives: how many collectives of all ranks this rank's script has entered since `watch`.
    """

    def __init__(
        self,
        loops: list[Loop],
        meets: bool = True,
        before_meeting: Callable[[], None] = lambda: None,
    ):
        self._before_meeting = before_meeting
        self._meets = meets
        self.collectives = 0
        self._loops = loops
        self._comm = comm = loops[0].comm
        self._has_left = False
        self._late_notice: threading.Timer | None = None
        self._away_at = 0
        self._notices = {rank: _Notice() for rank in range(comm.size) if rank != comm.rank}
        self._values: list[deque[Any]] = [deque() for _ in range(comm.size)]

    def watch(self) -> None:
        """Follow the script's waits from now on. All ranks call at the same step."""
        undo = observer.collective.listen(Listener.ON_DEMAND, self._on_collective)
        before_waiting.append(self._before_waiting)
        self._loops[0].stops += [undo, lambda: before_waiting.remove(self._before_waiting)]

    def _before_waiting(self, can_be_woken: bool) -> None:
        self.step_away()

    def keep_near(self, lead: int) -> None:
        """Wait until no rank that can go on is more than `lead` steps behind. Blocks."""
        self._announce()
        for rank in self._notices:
            while self._notices[rank].steps < self._loops[0].steps - lead and self._may_come(rank):
                self._read(rank)

    def arrive(self, value: Any) -> None:
        """Come to the next meeting, with a value for all ranks."""
        self._values[self._comm.rank].append(value)
        self._announce(value)

    def wait(self, patient: bool) -> list[Any] | None:
        """Wait for the others to come to the meeting. Blocks.

        Args:
            patient: whether to wait even for a rank that is in a collective.

        Returns:
            The values of all ranks but lost ones, or an empty list if a rank has left. None says
            that a rank waits in a collective which this one has yet to reach: go on in the script,
            and call again.
        """
        self._before_meeting()
        for rank in self._notices:
            while not self._values[rank]:
                if self._has_left or self._notices[rank].has_left:
                    return []
                if self._notices[rank].is_lost:
                    break
                # A rank that was last seen in a collective may have been lost there.
                if not (patient or self._may_come(rank) or rank in lost_ranks(self._comm)):
                    return None
                self.step_away()
                self._read(rank)
        return [values.popleft() for values in self._values if values]

    def leave(self, may_have_failed: bool = False) -> None:
        """This rank comes to no further meeting.

        An error leaves a loop just as `break` does, but the others go on dealing without a failed
        joiner. So one that may have failed tells them only when its script meets them or ends, or
        after a while.
        """
        is_new, self._has_left = not self._has_left, True
        if is_new and may_have_failed and self._comm.may_lose and self._comm.rank:
            self.step_away()
            self._late_notice = threading.Timer(_FAILING, self._post_late, [self._notice()])
            self._late_notice.daemon = True
            self._late_notice.start()
        elif is_new or self._late_notice is not None:
            self._announce()

    def _post_late(self, notice: Packet) -> None:
        comm = copy.copy(self._comm)
        comm.phases = None  # those are the script's thread's
        with contextlib.suppress(ThinwireError):  # the rank has failed, and closed its connections
            post_to_all(comm, list(self._notices), notice, _TAG)

    def _may_come(self, rank: int) -> bool:
        notice = self._notices[rank]
        is_gone = notice.has_left or notice.is_lost
        return not (self._values[rank] or is_gone or notice.collectives > self.collectives)

    def _read(self, rank: int) -> None:
        with self._comm.phase("wait"):
            packet = self._comm.wait(rank, _TAG).packet
        if packet is None:
            self._notices[rank] = _Notice(is_lost=True)
            return
        notice, values = unpacked(packet)
        self._notices[rank] = _Notice(*notice)
        self._values[rank] += values

    def _announce(self, *values: Any) -> None:
        if self._loops[0].closed:
            return
        if self._late_notice is not None:
            self._late_notice.cancel()
            self._late_notice = None
        post_to_all(self._comm, list(self._notices), self._notice(*values), _TAG)
        self.step_away()

    def _notice(self, *values: Any) -> Packet:
        return packed([[self._loops[0].steps, self.collectives, self._has_left], values])

    def step_away(self) -> None:
        """Have the server hold no rank back for this one, until its next commit."""
        first = self._loops[0]
        if first.method.num_servers and not first.closed and self._away_at != first.worker.steps:
            self._away_at = first.worker.steps
            for loop in self._loops:
                step_away(loop.worker)

    def _on_collective(self, make_call: Callable[[Collective], Any], call: Collective) -> Any:
        if call.spans(self._comm.size):
            self.collectives += 1
            is_awaited = not self._has_left or self._late_notice is not None
            if self._meets and self._loops[0].method.follows_speed and is_awaited:
                self._announce()
            self.step_away()
        return make_call(call)

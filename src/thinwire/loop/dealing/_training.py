"""What the dealing of an unedited script keeps from one epoch to the next."""

from __future__ import annotations

from thinwire._base.advice import method_words
from thinwire._base.observing import tell
from thinwire.loop.core._division import Obstacle
from thinwire.loop.dealing._on_demand import OnDemand
from thinwire.loop.dealing._peers import Peers
from thinwire.loop.dealing._source import LoopCheck
from thinwire.loop.hooks._muted import LoopHook
from thinwire.loop.launch import current_launch
from thinwire.loop.observer._listeners import Listener
from thinwire.methods import Method

WATCHED = 3
"""Steps after a loader's first one that are watched before any batch is dealt."""

_LEAD = 8
"""Where nothing is dealt, a rank waits after so many steps for those that are as many behind."""

_LEFT_EARLY = Obstacle("a rank has left the loop early, so they may not end together")
_NO_LOADER = Obstacle(
    "the loop doesn't take its batches directly from a plain DataLoader with a DistributedSampler"
)


def tell_of_equal_steps(method: Method, reason: str) -> None:
    """Say that a method for uneven machines can't deal this script's batches."""
    launch = current_launch()
    if launch.fixes_shares:
        return
    outcome = ", so the slowest sets the pace"
    if launch.parts == "auto" or (launch.parts is None and launch.restart is not None):
        outcome = ", and faster ones get larger batches if the loop allows that"
    tell(
        f"{type(method).__name__} can't give faster ranks more batches, because {reason}. All "
        f"ranks take equally many steps{outcome}"
    )


class Training:
    """A training whose method goes by speed, or may come to. Where nothing is dealt, it keeps the
    ranks near each other, or a fast rank would save before a slow one has trained. It follows no
    step and no collective before the method goes by speed.

    Attributes:
        on_demand: gives the steps.
        check: says whether the loop could tell.
        division: has the obstacle if nothing can be dealt.
        refused: whether no further pass is dealt.
        has_dealt: whether one has been.
        has_own_rates: whether the script has turned out to set rates itself, on any rank.
        busy: whether one is being dealt.
        left_early: whether some rank has left a pass that was dealt.
        has_epochs: whether the loop runs through a loader whose batches could be dealt.
    """

    def __init__(self, hook: LoopHook):
        self.loops = loops = hook.loops
        first = loops[0]
        self.refused = self.has_dealt = self.busy = self.left_early = False
        self.has_epochs = self.has_own_rates = False
        assert hook.sharing is not None
        assert hook.waits is not None
        self._waits = hook.waits
        self._entered_before = hook.waits.entered
        self._first_update = first.updates
        self._is_following = False
        self.peers = Peers(loops, before_meeting=hook.sharing.before_meeting)
        self.check = LoopCheck(first, hook.asked)
        self.on_demand = OnDemand(loops)
        self._updates_before = 0
        self._has_warned = False
        self.division = first.division
        self.division.keep_steps_equal(_NO_LOADER)
        for loop in loops:
            loop.decisions.count_skipped_steps(loop.method)
        first.events.after_switch.listen(Listener.ON_DEMAND, self._follow_if_by_speed)
        first.events.before_finish.listen(Listener.ON_DEMAND, self._finish)
        self._follow_if_by_speed()
        self.set_in_step(True)

    def _follow_if_by_speed(self) -> None:
        if self.deals and not self._is_following:
            self._is_following = True
            self._updates_before = self.updates
            self.loops[0].events.after_step.listen(Listener.ON_DEMAND, self._after_step)
            self.peers.watch()

    @property
    def deals(self) -> bool:
        """Whether the method takes steps on demand by now. One with rounds by speed, from the
        checkpoint of an earlier `auto`, goes on with equal steps."""
        method = self.loops[0].method
        return method.follows_speed and not method.paced

    @property
    def updates(self) -> int:
        """The first loop's steps on this rank that no GradScaler has skipped."""
        return self.loops[0].updates - self._first_update

    @property
    def collectives(self) -> int:
        """How many collectives of all ranks the script has entered in this training."""
        return self._waits.entered - self._entered_before

    @property
    def skipped(self) -> int:
        """Steps that this rank's GradScaler has skipped."""
        return self.loops[0].decisions.skipped

    @property
    def attempts(self) -> int:
        """Steps that this rank has taken or skipped."""
        return self.updates + self.skipped

    def set_in_step(self, in_step: bool) -> None:
        """Say whether all ranks pass the same step numbers."""
        for loop in self.loops:
            loop.global_step.set_in_step(in_step)

    def stop_dealing(self, obstacle: Obstacle) -> None:
        """An obstacle has shown after the ranks' own counts of steps have drifted apart."""
        first = self.loops[0]
        if not (self._has_warned or first.comm.rank):
            first.cautions.warn(
                f"has given faster ranks more batches, but by step {first.steps} "
                f"{obstacle.reason}. All ranks get equally many from now on. "
                f"{method_words('auto', pace='equal')} suits this script better"
            )
        self._has_warned = True
        self.on_demand.even = True

    def refuse(self, obstacle: Obstacle) -> None:
        """Deal no further pass."""
        self.refused = True
        self.division.keep_steps_equal(obstacle)

    def _finish(self) -> None:
        if self.on_demand.is_open:  # or else no rank waits for this one
            self._tell_of_leaving()
            self.peers.leave()

    def _tell_of_leaving(self) -> None:
        # Not at once, because an error of the script also leaves the loop.
        if self.left_early:
            self.stop_dealing(_LEFT_EARLY)

    def _after_step(self) -> None:
        loop = self.loops[0]
        self._tell_of_leaving()
        if self.updates == 1 + WATCHED:
            length = loop.length.scheduled(by_epochs=self.has_epochs)
            for each in self.loops:
                each.global_step.tell_length(length)
        is_known = self.updates - self._updates_before == 2 + WATCHED
        obstacle = self.division.step_obstacle
        if is_known and obstacle and not (self.has_dealt or loop.comm.rank):
            tell_of_equal_steps(loop.method, obstacle.reason)
        if not self.busy and loop.steps % _LEAD == 0:
            self.peers.keep_near(_LEAD)

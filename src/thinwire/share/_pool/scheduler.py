"""Decides for each step whether it is shared, and names the reason if it isn't.

Everything else only reports to the scheduler: the clock its timings, the check each joiner's
standing, and a way its plans and obstacles.
"""

from __future__ import annotations

import itertools
import math
import statistics
import weakref
from collections import Counter, deque
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

from thinwire._base import log
from thinwire.share import _time
from thinwire.share._checking.schedule import Schedule
from thinwire.share._dealing.clock import SAMPLES, Clock
from thinwire.share._dealing.dealer import MIN_GAIN
from thinwire.share._transport.peer import Peer
from thinwire.units import format_time

_RESTS = (1, 5, 13, 29, 61, 125, 253, 509, 1021)
"""The steps for which a workload stays alone after each plan in a row that saves no time.

Planning costs a reading of the model, so the rests grow. The first covers only the present step,
which may be a busy moment or an epoch's small last batch.
"""

_LONGEST_REST = 100_000
"""The steps of a rest after a costly attempt. Steps of milliseconds need so many."""

_RESTS_FORGOTTEN = 50
"""The steps of sharing after which the next rest is a short one again."""

_SMALLER = 0.8
_RECENT = 8
"""A step with less than this part of the work of one so few steps ago is an exception."""

_REFRESH = 100
_LONGEST_UNTIMED = 2000
"""The fewest and the most shared steps between two timings of the first host alone."""

_STEADY = 1.15
"""The factor by which shared steps may drift, before the first host is timed again."""

_JUDGED = 6
"""The most shared steps that are compared with the first host's own. Half as many will do."""

_LOSING_STRETCHES = 3
"""If the run loses time from one evaluation to the next so often in a row, a workload rests."""

_SHORTEST_PAUSE = 4
_LONGEST_PAUSE = 1024
"""The bounds of the pause, in steps, that doubles whenever shared steps have been slower."""

_PATIENCE = 100
"""The time before sharing is tried again, as a multiple of what it has lost. So tries cost 1 %."""

_CHEAPEST_ATTEMPT = 0.08
"""The seconds that any attempt loses, by its checks and some twenty watched steps."""

_MOST_DOUBLINGS = 3
"""Each failed attempt in a row doubles the shortest rest, which so grows from 8 s to a minute."""

_LONGEST_BEHIND = 600.0
"""The most seconds for which a joiner's copy rests, after it has fallen behind again and again."""

_STAGE = 16
_LONGER = 2.0
"""A rest ends early once most of so many steps take so many times as long as when it began."""

_SHORTEST_STEP = 0.002
"""Shorter steps count as so many seconds in that comparison. Their times are mostly noise."""

_WARM_UP = 4
"""Steps that are watched before a rest ends, so that the ways know the script's present habits."""

_LOOK_EVERY = 128
"""In so many steps of a rest, `_WARM_UP` are watched, since a new workload may have begun."""


_Step = tuple[Hashable, float, float]
"""A shared step's kind, work and seconds."""


class StepState(Enum):
    """What becomes of a step. If its calls differ, the state that comes first here counts.

    The values are the report's words for the states.
    """

    SHARED = "shared"
    CHECKED = "computed alone, and repeated by a joiner as a check"
    REPEATED = "sent out, and repeated on the first host after a failure"
    TIMED = "computed alone, to time the first host"
    LARGEST = "computed alone, since its batch was the largest so far"
    SLOWER = "computed alone, since shared steps had been slower"
    NO_SPEED_UP = "computed alone, since sharing would not have saved time"
    INCONCLUSIVE = "computed alone, since a check had shown nothing"
    UNSUITED = "computed alone, since the batch could not be divided"
    CHECK_POSTPONED = "computed alone, until a postponed check"
    REFUSED = "computed alone, since the work can't be divided"
    NO_FREE_JOINER = "computed alone, since no joiner was free and checked"
    OBSERVED = "computed alone, to see what the script does"

    # Each step is counted by its state, and Enum's own hash is written in Python.
    __hash__ = object.__hash__


_PRECEDENCE = {state: position for position, state in enumerate(StepState)}


@dataclass(frozen=True)
class Rest:
    """A stretch of steps that stay on the first host.

    Attributes:
        state: The state of those steps.
        until: The number of the run's steps at which it ends.
        joiners: If given, the rest also ends as soon as a joiner comes or goes.
        step_seconds: The usual time of a step when it began. Far longer steps end it early.
    """

    state: StepState
    until: float
    joiners: Sequence[Peer] | None = None
    step_seconds: float = math.inf


_NO_REST = Rest(StepState.OBSERVED, 0)


@dataclass(frozen=True)
class _Balance:
    """The seconds that the run had saved, less its checks, at the check after an evaluation."""

    step: int
    num_evaluations: int
    saved: float


@dataclass(frozen=True)
class _Behind:
    """Until when a joiner's copy of a model rests, and the seconds of its next rest."""

    until: float = 0.0
    next_seconds: float = 0.0


@dataclass(eq=False)
class Agenda:
    """What the scheduler remembers of one workload. The workload holds it, so both end together.

    Only the scheduler writes to it.

    Attributes:
        checks: When its joiners are checked again.
        refusal: The rest of a workload that can't be divided.
        rest: The last rest for a plan that saved no time, or for a check that showed nothing.
        num_rests: The number of such rests in a row.
        paid_work: The work of the last pass whose plan has saved time, at the step `paid_at`.
        num_cancelled: The number of checks whose calls got no backward pass.
        num_postponed: The calls that pass before the next check may begin.
        has_too_many_checks: Whether a joiner has had to wait, since checks were too frequent.
        balances: Those after the last few evaluations.
        evaluates_too_often: Whether it has rested for the cost of the checks after evaluations.
    """

    checks: Schedule = field(default_factory=Schedule)
    refusal: Rest = _NO_REST
    rest: Rest = _NO_REST
    num_rests: int = 0
    paid_work: float = 0.0
    paid_at: int = 0
    num_cancelled: int = 0
    num_postponed: int = 0
    has_too_many_checks: bool = False
    balances: deque[_Balance] = field(default_factory=lambda: deque(maxlen=_LOSING_STRETCHES + 1))
    evaluates_too_often: bool = False


@dataclass(frozen=True, kw_only=True)
class Readiness:
    """What the check says of a workload's free joiners.

    Attributes:
        has_passed: Whether one may compute now.
        has_untested: Whether one needs a check first.
        has_newcomer: Whether one of the untested has never passed a check.
    """

    has_passed: bool
    has_untested: bool
    has_newcomer: bool


class Scheduler:
    """The one object of a run that keeps a step on the first host, or lets it be shared.

    It holds the rest that concerns the whole run, and counts the steps by their states. What
    concerns one workload lies in that workload's `Agenda`.

    For each pass, a `Workload` calls `may_share`, which costs next to nothing. If that is true, it
    reads the model and calls `is_check_due` and `decide`. It then tells the outcome by the `note`
    methods, `rest` or `refuse`. The pool calls `end_step` after the backward pass. The timeline
    calls `note_shared` or `note_alone` once the step's time is known, which on a GPU is later.

    Args:
        is_fixed: Whether the user has fixed the parts, which then stay even if they are slower.
        joiners: The connected joiners by their names. The pool keeps this up to date.

    Attributes:
        counts: The number of steps in each state so far.
        num_outdated: The rests that have ended early, because steps have become longer.
        is_slower: Whether shared steps have ever been slower than the first host's own.
        is_in_doubt: Whether the last ones seemed so, and both are being timed again.
    """

    def __init__(self, clock: Clock, is_fixed: bool, joiners: Mapping[str, Peer]):
        self.counts: Counter[StepState] = Counter()
        self.is_slower = False
        self.num_outdated = 0
        self._num_evaluations = 0
        self._clock = clock
        self._is_fixed = is_fixed
        self._joiners = joiners
        self._rest = _NO_REST
        self._state: StepState | None = None
        self._sleeps_in: StepState | None = None
        self._judged: deque[_Step] = deque(maxlen=_JUDGED)
        self._doubted: list[_Step] = []
        self.is_in_doubt = False
        self._shared_in_a_row = 0
        self._timed_pace: float | None = None
        self._pause = _SHORTEST_PAUSE
        self._own_step = math.inf
        self._num_failed = 0
        self._behind: weakref.WeakKeyDictionary[object, _Behind] = weakref.WeakKeyDictionary()
        self._last_state: StepState | None = None
        self._step_ends: deque[float] = deque(maxlen=_STAGE + 1)
        self._resting: weakref.WeakKeyDictionary[Agenda, None] = weakref.WeakKeyDictionary()

    # Before a pass.

    def rest_of(self, agenda: Agenda | None = None) -> Rest | None:
        """The longest rest that holds now, for a workload or for the whole run."""
        rests = [self._rest] if agenda is None else [agenda.refusal, agenda.rest, self._rest]
        return max(filter(self._holds, rests), key=lambda rest: rest.until, default=None)

    def is_refused(self, agenda: Agenda) -> bool:
        """Whether a workload can't be divided."""
        return self._holds(agenda.refusal)

    def is_set_aside(self, agenda: Agenda) -> bool:
        """Whether a workload rests or is refused, whatever the rest of the run does."""
        return self._holds(agenda.refusal) or self._holds(agenda.rest)

    def is_resting(self, replica: object) -> bool:
        """Whether a joiner's copy that has fallen behind must still wait for all weights."""
        return replica in self._behind and _time.now() < self._behind[replica].until

    def has_paid_lately(self, agenda: Agenda) -> bool:
        """Whether one of the last few steps had a plan that saved time."""
        return agenda.paid_work > 0 and self._clock.passes <= agenda.paid_at + _RECENT

    def may_share(self, agenda: Agenda, has_free_joiner: bool) -> bool:
        """Whether the present pass may be shared or checked."""
        if rest := self.rest_of(agenda):
            self.note(rest.state)
            return False
        if not has_free_joiner:
            self.note(StepState.NO_FREE_JOINER)
        return has_free_joiner

    def is_check_due(self, agenda: Agenda, has_zeros: bool) -> bool:
        """Whether the joiners that have passed need a check again. Ask once in each pass."""
        is_due = agenda.checks.is_due(self._clock.passes, self._num_evaluations, has_zeros)
        return is_due or agenda.checks.needs_trials

    def decide(self, agenda: Agenda, readiness: Readiness) -> StepState:
        """Whether the present pass is `CHECKED`, may be `SHARED`, or why it is neither."""
        state = StepState.NO_FREE_JOINER
        if readiness.has_untested:
            if steps_lost := self._note_balance(agenda, readiness.has_newcomer):
                agenda.evaluates_too_often = True
                self.rest(agenda, StepState.NO_SPEED_UP, steps_lost)
                return StepState.NO_SPEED_UP
            state = self._state_of_check(agenda, readiness.has_newcomer)
        if state is not StepState.CHECKED and readiness.has_passed:
            return StepState.SHARED  # which is noted once a way has a plan that saves time
        self.note(state)
        return state

    def may_sleep(self, rests: Iterable[Rest | None]) -> bool:
        """Whether the next step needn't be watched, given the rest of each workload in use.

        Watching a step takes about a millisecond.
        """
        self._sleeps_in = None
        if not self._joiners:
            return True
        passes = self._clock.passes
        if self._is_fixed or passes % _LOOK_EVERY < _WARM_UP:
            return False
        rests = (rest or _NO_REST for rest in rests)
        shortest = min(rests, key=lambda rest: rest.until, default=_NO_REST)
        if shortest.until - passes <= _WARM_UP:
            return False
        self._sleeps_in = shortest.state
        return True

    # What has come of a pass.

    def note(self, state: StepState) -> None:
        """Note the state of one of the present step's calls."""
        if self._state is None or _PRECEDENCE[state] < _PRECEDENCE[self._state]:
            self._state = state

    def note_plan(
        self, agenda: Agenda, work: float, saves_time: bool, steps_lost: float = 0.0
    ) -> None:
        """Note whether a plan for so much work saves time. If not, the workload may rest."""
        if saves_time:
            agenda.paid_work = work
            agenda.paid_at = self._clock.passes
        elif work < _SMALLER * agenda.paid_work and self.has_paid_lately(agenda):
            self.note(StepState.NO_SPEED_UP)  # an epoch's short last step says nothing of the next
        else:
            self.rest(agenda, StepState.NO_SPEED_UP, steps_lost)

    def note_sent(self, agenda: Agenda) -> None:
        """Note that joiners have got a part of the present pass."""
        if self._clock.passes > agenda.rest.until + _RESTS_FORGOTTEN:
            agenda.num_rests = 0

    def note_step_of(self, agenda: Agenda, is_divided: bool) -> None:
        """Count the present step towards a workload's next check."""
        agenda.checks.note(self._clock.passes, is_divided)

    def note_doubt(self, agenda: Agenda) -> None:
        """The plan of the last trials may no longer hold."""
        agenda.checks.revision += 1

    def note_check(self, agenda: Agenda) -> None:
        """A check begins."""
        if agenda.checks.needs_trials:
            agenda.checks.restart(self._clock.passes)

    def note_trials_passed(self, agenda: Agenda) -> None:
        """Trials since the last doubt have found a plan."""
        agenda.checks.tried = agenda.checks.revision

    def note_cancelled_check(self, agenda: Agenda) -> None:
        """The same call of each step may get no backward pass, so the next check takes another."""
        agenda.num_cancelled += 1
        agenda.num_postponed = agenda.num_cancelled % 3

    def rest(self, agenda: Agenda, state: StepState, steps_lost: float = 0.0) -> None:
        """Leave a workload to the first host for a while, each time in a row for longer.

        `steps_lost` is what the last attempt to share it has cost.
        """
        length = _RESTS[min(agenda.num_rests, len(_RESTS) - 1)]
        if steps_lost:
            length = max(length, self._rest_after_failure(steps_lost))
        agenda.num_rests += 1
        agenda.balances.clear()
        joiners = list(self._joiners.values())
        agenda.rest = Rest(state, self._clock.passes + length, joiners, self._usual_step())
        self._resting[agenda] = None
        self._log(f"a rest of {length} steps, after an attempt that has lost {steps_lost:.2g}")
        self.note(state)

    def wait_for_other_joiners(self, agenda: Agenda) -> None:
        """Rest a workload for which all present joiners are refused, so that it isn't watched."""
        until = self._clock.passes + _RESTS[-1]
        agenda.rest = Rest(StepState.NO_FREE_JOINER, until, list(self._joiners.values()))

    def refuse(self, agenda: Agenda, until_other_joiners: bool) -> None:
        """Leave a workload to the first host: for good, or until a joiner comes or goes."""
        joiners = list(self._joiners.values()) if until_other_joiners else None
        agenda.refusal = Rest(StepState.REFUSED, math.inf, joiners)
        self.note(StepState.REFUSED)

    def end_step(self) -> None:
        """Count the step whose backward pass has ended."""
        state = self._state or self._sleeps_in
        if state is None:
            state = StepState.OBSERVED if self._joiners else StepState.NO_FREE_JOINER
        self.counts[state] += 1
        if state is not self._last_state:
            self._last_state = state
            self._log(f"{state.value} ({self._describe_times()})")
        self._state = None
        self._clock.passes += 1
        if self._joiners:
            self._step_ends.append(_time.now())
            if self._clock.passes % (_STAGE // 2) == 0:
                self._shorten_outdated_rests()

    # What else has happened.

    def note_evaluation(self) -> None:
        """The script has evaluated, which calls for a check."""
        self._num_evaluations += 1

    def note_joiner(self, name: str) -> None:
        """A joiner has connected."""
        self._wake(f"{name} has come")

    def note_other_way(self) -> None:
        """The next steps would be divided in another way than those that were timed."""
        if self.is_slower:
            self._wake("another way of dividing may be faster")

    def note_lost_try(self) -> None:
        """The last shared steps have only tried a way, which has been given up."""
        if self.is_in_doubt:
            self._wake("the slow steps were only a try of another way")

    def note_behind(self, replica: object, name: str) -> None:
        """A joiner's copy of a model needs all weights again. Each time, it waits longer."""
        seconds = self._behind.get(replica, _Behind()).next_seconds
        next_seconds = min(_LONGEST_BEHIND, 4 * seconds + 1)
        self._behind[replica] = _Behind(_time.now() + seconds, next_seconds)
        self._log(f"{name} has fallen behind, and rests for {seconds:g} s")

    # The measured steps.

    def note_alone(self, kind: Hashable, work: float, seconds: float, is_steady: bool) -> None:
        """Note the time of a step on the first host. It is steady if the one before was too."""
        log.detail(lambda: f"a step alone took {seconds:.4g} s for the work {work:.4g}")
        self._clock.undivided(kind, work, seconds)
        self._own_step = seconds or math.inf
        if is_steady:
            self._shared_in_a_row = 0
            self._timed_pace = None
        if self.is_in_doubt and not self._doubted:
            self._doubted = list(self._judged)
            self._judged.clear()

    def note_shared(self, kind: Hashable, work: float, seconds: float, pace: float = 1.0) -> None:
        """Note the time of a shared step, and the pace of the first host's part."""
        log.detail(
            lambda: f"a shared step took {seconds:.4g} s for the work {work:.4g}, pace {pace:.4g}"
        )
        clock = self._clock
        clock.divided(kind, work, seconds, pace)
        self._shared_in_a_row += 1
        # The first step after a shared one isn't steady, so each timing takes one step more.
        if missing := clock.missing_samples(kind):
            if clock.num_uncompared(kind) >= (_JUDGED if self._is_fixed else 1):
                self.stay_alone(StepState.TIMED, missing * clock.num_kinds + 1)
            return
        self._judged.append((kind, work, seconds))
        awaits_timing = self.is_in_doubt and not self._doubted  # which may come many steps later
        if self._is_fixed or awaits_timing:
            return
        if self._is_timing_due():
            self._shared_in_a_row = 0
            self._timed_pace = None
            self.stay_alone(StepState.TIMED, clock.num_kinds + 1)
        elif self._shared_in_a_row > 4 * _JUDGED:
            self._pause = _SHORTEST_PAUSE
            self._num_failed = 0
        if len(self._judged) >= min(_JUDGED, _JUDGED // 2 * clock.num_kinds):
            self._judge()

    def stay_alone(self, state: StepState, num_steps: int) -> None:
        """Keep all of the next steps on the first host."""
        self.is_slower |= state is StepState.SLOWER
        if self._clock.passes + num_steps > self._rest.until:
            self._rest = Rest(state, self._clock.passes + num_steps, None, self._usual_step())

    def _log(self, text: str) -> None:
        log.note(f"step {self._clock.passes + 1}: {text}")

    def _describe_times(self) -> str:
        own = format_time(self._own_step) if self._own_step < math.inf else "not timed"
        shared = ", ".join(format_time(seconds) for *_, seconds in self._judged) or "not timed"
        return f"joiners: {len(self._joiners)}; last step alone: {own}; shared: {shared}"

    def _wake(self, reason: str) -> None:
        """End the run's rest, since sharing may now be faster than it was."""
        self._log(f"sharing gets a new chance, since {reason}")
        self._rest = _NO_REST
        self._pause = _SHORTEST_PAUSE
        self._num_failed = 0
        self.is_in_doubt = False
        self._doubted = []
        self._judged.clear()

    def _usual_step(self) -> float:
        """The seconds from step to step, watched or not. A median leaves out an evaluation."""
        seconds = [later - earlier for earlier, later in itertools.pairwise(self._step_ends)]
        return max(_SHORTEST_STEP, statistics.median(seconds or [0.0]))

    def _shorten_outdated_rests(self) -> None:
        """Sharing may pay once steps are longer, as after a script has unfrozen its backbone."""
        seconds = self._usual_step()
        until = self._clock.passes + _WARM_UP  # in which the first host is timed anew

        def is_outdated(rest: Rest) -> bool:
            return rest.until > until and seconds > _LONGER * rest.step_seconds

        reason = f"steps now take {format_time(seconds)}"
        for agenda in [x for x in self._resting if is_outdated(x.rest)]:
            self._log(f"a rest ends early, since {reason}")
            agenda.rest = replace(agenda.rest, until=until)
            self.num_outdated += 1
            agenda.num_rests = 0
            self._num_failed = 0
        if self._rest.state is StepState.SLOWER and is_outdated(self._rest):
            self._wake(reason)
            self.stay_alone(StepState.TIMED, _WARM_UP)
            self.num_outdated += 1

    def _holds(self, rest: Rest) -> bool:
        if rest.until <= self._clock.passes:
            return False
        return rest.joiners is None or rest.joiners == list(self._joiners.values())

    def _rest_after_failure(self, steps_lost: float) -> int:
        """Count an attempt that has saved no time. Returns the steps that make up for it.

        A run that is still ahead of `python` has nothing to make up for. Its rests only double, so
        a joiner's slow moment keeps it alone for about as long again.
        """
        if (self._clock.saved or 0.0) > 0:
            return 0
        least = _CHEAPEST_ATTEMPT * 2 ** min(self._num_failed, _MOST_DOUBLINGS) / self._own_step
        self._num_failed += 1
        return min(round(_PATIENCE * max(steps_lost, least)), _LONGEST_REST)

    def _is_timing_due(self) -> bool:
        """Whether the first host's speed may have changed. Shared steps would show that."""
        num_rounds = self._shared_in_a_row / self._clock.num_kinds
        if num_rounds < 2 * _JUDGED:  # the first shares after a pause are guesses
            return False
        pace = statistics.median(seconds / work for _, work, seconds in self._judged)
        self._timed_pace = self._timed_pace or pace
        has_drifted = not self._timed_pace / _STEADY <= pace <= self._timed_pace * _STEADY
        return num_rounds >= (_REFRESH if has_drifted else _LONGEST_UNTIMED)

    def _note_balance(self, agenda: Agenda, has_newcomer: bool) -> float:
        """Before a check, the steps lost since the last few evaluations, or 0 if any stretch paid.

        Each evaluation calls for a check, whose cost `_judge` doesn't see in the shared steps.
        """
        balances = agenda.balances
        saved = self._clock.saved
        if self._is_fixed or has_newcomer or saved is None:
            balances.clear()
            return 0.0
        if balances and balances[-1].num_evaluations == self._num_evaluations:
            return 0.0
        balances.append(_Balance(self._clock.passes, self._num_evaluations, saved))
        num_losing = sum(
            earlier.saved - later.saved > MIN_GAIN * (later.step - earlier.step) * self._own_step
            for earlier, later in itertools.pairwise(balances)
        )
        if num_losing < _LOSING_STRETCHES:
            return 0.0
        return (balances[0].saved - saved) / self._own_step

    def _state_of_check(self, agenda: Agenda, has_newcomer: bool) -> StepState:
        if agenda.num_postponed:
            agenda.num_postponed -= 1
            return StepState.OBSERVED
        is_recurring = not (has_newcomer or agenda.checks.needs_trials)
        if self._is_fixed or is_recurring:
            return StepState.CHECKED
        if agenda.checks.allows_extra(self._clock.passes, len(self._joiners)):
            return StepState.CHECKED
        agenda.has_too_many_checks = True
        return StepState.CHECK_POSTPONED

    def _judge(self) -> None:
        """Pause if shared steps lose time both before and after a timing of the first host alone.

        A slow moment of the machine that covers both has slowed that timing too.
        """
        clock = self._clock
        was_losing = self._are_losing(self._doubted)
        is_losing = self._are_losing(self._judged)
        if was_losing and not is_losing and len(self._judged) < _JUDGED:
            return  # every third step may be the one that loses
        steps = [*self._doubted, *self._judged]
        self._doubted = []
        self.is_in_doubt = is_losing and not was_losing
        if self.is_in_doubt:
            clock.forget_old_samples()
            self.stay_alone(StepState.TIMED, (SAMPLES + 1) * clock.num_kinds)
        elif is_losing:
            loss = -statistics.median(self._savings(steps))
            alone = clock.estimate(*steps[-1][:2])
            self._pause = min(2 * self._pause, _LONGEST_PAUSE)
            length = max(self._pause, self._rest_after_failure(loss * len(steps) / alone))
            self._log(
                f"a rest of {length} steps, since {len(steps)} shared ones took about "
                f"{format_time(alone + loss)} each, against {format_time(alone)} alone"
            )
            self.stay_alone(StepState.SLOWER, length)
            self._judged.clear()

    def _savings(self, steps: Iterable[_Step]) -> list[float]:
        return [self._clock.estimate(kind, work) - seconds for kind, work, seconds in steps]

    def _are_losing(self, steps: Iterable[_Step]) -> bool:
        # The worst step is left out, since one late joiner says nothing about the parts.
        return sum(sorted(self._savings(steps))[1:]) < 0

"""When `auto` must choose again: the ranks compare the run with what the choice has assumed.

They meet for a *review* now and then, at a step where nothing is under way, and tell each other a
few numbers: the time of a step, the time that they have waited, where the script has asked for one
model, and how their models have drifted. All decide from those same numbers. The links are probed
only when waits are unexplained.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

from thinwire.loop.auto._drift import Drift, drift_of
from thinwire.methods import Method
from thinwire.planner.rule import Option, Situation

LEAST_STEPS, _LEAST_SECONDS, _LATENCIES = 16, 2.0, 50
"""Between two reviews. A review takes half an all-reduce's latency, and so 1 % of the time."""

_WORTH = 10.0
"""Seconds of training that must be left for another choice."""

_CHANGED = 1.15
"""The factor by which a time must differ from the one that the rule was told."""

_FIRST_PROBE = 16 << 10
"""Bytes."""

_MOMENTS = 32
"""So many evaluations and checkpoints are remembered."""

_DRIFTS = 3
"""So many rounds' drifts are averaged."""


def times_differ(measured: Sequence[float], assumed: Sequence[float]) -> bool:
    """Whether the rule must be asked again, in a script or on a server.

    >>> times_differ([1.0, 2.2], [1.0, 2.0]), times_differ([1.0, 2.4], [1.0, 2.0])
    (False, True)
    """
    if len(measured) != len(assumed):
        return True
    ratios = (now / then for now, then in zip(measured, assumed, strict=True))
    return not all(1 / _CHANGED < ratio < _CHANGED for ratio in ratios)


class Report(NamedTuple):
    """What a rank tells at a review.

    Attributes:
        aligned: whether all its optimizers have taken equally many steps.
        step: seconds of one of its steps; 0 if too few were timed.
        waited: seconds, for each step of the plan.
        shown: the steps after which its script has newly asked for one model.
        length: of the training; 0 if unknown.
        change: from `DriftMeter.read`.
    """

    aligned: bool
    step: float
    waited: float
    shown: Sequence[int]
    length: int
    change: Sequence[float] = ()


@dataclass(kw_only=True)
class Following:
    """What the ranks know alike, and checkpoints keep.

    Attributes:
        review: the step after which they meet next.
        reviewed: the step after which they met last, or chose.
        stride: the least steps between two reviews.
        length: of the training; 0 if unknown.
        step_times: each rank's, as the rule was told.
        step_time: of the method at work, as the rule expects it.
        codec: the part of it in which ranks compress and merge.
        waiting: the part in which the least delayed rank is expected to wait.
        unexplained: seconds by which the waits have differed from that, in the last reviews.
        probe: about the seconds that it takes to time the links.
        exchange: the seconds of a full exchange, as last timed.
        fastest: the least that they have been.
        probed: the step after which they were last timed.
        changes: of the method, since the first choice.
        postponed: the reason for a change that couldn't be made at the last review.
        shown: the last steps after which the script has asked for one model.
        known: the periods of such steps that the framework has told.
        shown_since: the step after which `shown` is complete.
        asked: `shown_fields`, as the rule was told.
        direction: in which the ranks parted in the last round that was measured.
        drifts: the last ones that were seen, each as for a round of one step.
        longest: the most steps of a round that the drift allows; 0 if it has set no limit.
        unlike: whether the ranks' data were ever seen to differ, to their harm.
    """

    review: int = 0
    reviewed: int = 0
    stride: int = LEAST_STEPS
    length: int = 0
    step_times: list[float] = field(default_factory=list)
    step_time: float = 0.0
    codec: float = 0.0
    waiting: float = 0.0
    unexplained: float = 0.0
    probe: float = 0.0
    exchange: float = 0.0
    fastest: float = 0.0
    probed: int = 0
    changes: int = 0
    postponed: str = ""
    shown: list[int] = field(default_factory=list)
    known: list[int] = field(default_factory=list)
    shown_since: int = 0
    asked: list[Any] = field(default_factory=lambda: [[], 0.0])
    direction: list[float] = field(default_factory=list)
    drifts: list[list[float]] = field(default_factory=list)
    longest: int = 0
    unlike: bool = False

    def state_dict(self) -> dict[str, Any]:
        """In plain numbers and lists."""
        return asdict(self)

    def expect(self, at: Situation, option: Option, *, changed: bool) -> None:
        """The rule was asked about this situation, and this option is at work."""
        self.length, self.step_times = at.steps or 0, list(at.step_times)
        self.step_time, self.codec = option.step_time, option.codec
        least = 2 * at.exchange * min(_FIRST_PROBE / (at.num_params * at.value_bytes), 1)
        self.probe = 15 * at.latency + max(least, 1.0)
        self.exchange, self.fastest = at.exchange, min(self.fastest or at.exchange, at.exchange)
        if changed:
            self.waiting, self.unexplained = option.waiting, 0.0
        seconds = max(_LEAST_SECONDS, _LATENCIES * at.latency)
        # Times that keep changing are noise, and following them gains nothing.
        patience = 2 ** min(max(self.changes - 2, 0), 6)
        self.stride = patience * max(LEAST_STEPS, math.ceil(seconds / option.step_time))

    def plan_review(self, method: Method, steps: int) -> None:
        """Set the next review: where a round ends, or where `streaming` has merged a fragment."""
        period, delay = method.period, getattr(method, "delay", 0)
        if self.postponed:
            self.review = steps + period // getattr(method, "fragments", 1)
        else:
            self.review = steps + self.stride + (delay - steps - self.stride) % period
        self.reviewed = steps

    def see(self, reports: Sequence[Report]) -> None:
        """Take in the length and the moments that a review has told."""
        self.length = max(each.length for each in reports)
        moments = {*self.shown, *(step for each in reports for step in each.shown)}
        self.shown = sorted(step for step in moments if step > self.shown_since)
        if len(self.shown) > _MOMENTS:
            self.shown_since, self.shown = self.shown[-_MOMENTS - 1], self.shown[-_MOMENTS:]

    def follow_drift(self, reports: Sequence[Report], every: int, length: int) -> str:
        """Take in the drift of a round of `every` steps, and move the limit on rounds if it must.

        Returns:
            Why the limit has moved, as a clause; "" if it hasn't.
        """
        seen, self.direction = drift_of([each.change for each in reports], self.direction)
        if seen is None:
            return ""
        self.drifts = [*self.drifts, list(seen.over(1 / every))][-_DRIFTS:]
        if len(self.drifts) < 2:
            return ""
        drift = Drift(*map(statistics.fmean, zip(*self.drifts, strict=True))).over(every)
        longest = drift.longest_round(every, length)
        if drift.harms(length):
            shorter = longest < min(every, self.longest or every)
            newly_unlike = drift.unlike and not self.unlike
            self.longest = min(longest, self.longest or longest)
            self.unlike |= drift.unlike
            if not (shorter or newly_unlike):
                return ""
            percent = 100 * drift.apart
            return f"the ranks' weights drift apart by {percent:.0f} % of their size in a round"
        # The drift falls with the learning rate, but the harm of unlike data doesn't.
        if self.longest and longest >= 2 * self.longest and not self.unlike:
            self.longest = longest
            return "the ranks' weights drift apart less"
        return ""

    def shown_fields(self, steps: int, by_rounds: bool) -> list[Any]:
        """The periods of the script's moments beside the `known` ones, and how many others come in
        a step. A loop over `tw.rounds` has no periods, because its moments move with the rounds.

        >>> Following(shown=[30, 41, 50, 60, 90], known=[50]).shown_fields(100, False)
        [[30], 0.01]
        """
        periods: list[int] = []
        left = [step for step in self.shown if all(step % period for period in self.known)]
        candidates = {*left, *(b - a for a, b in pairwise(left))}
        for period in () if by_rounds else sorted(candidates):
            due = range(self.shown_since // period * period + period, steps, period)
            explains = any(step % period == 0 for step in left)
            if explains and len(due) <= _MOMENTS and all(step in self.shown for step in due):
                periods.append(period)
                left = [step for step in left if step % period]
        return [periods, float(f"{len(left) / max(steps - self.shown_since, 1):.3g}")]

    def worth_choosing(self, reports: Sequence[Report], steps: int) -> bool:
        """Whether enough of the training is left. One of unknown length is taken as half done."""
        seconds = max(self.step_time, *(each.step + each.waited for each in reports))
        return (self.length - steps if self.length else steps) * seconds >= _WORTH

    def link_in_doubt(self, reports: Sequence[Report], steps: int) -> bool:
        """Whether the waits have differed from the expected ones by as much as a probe takes.
        Ranks also wait for a slower rank, but that rank waits only for the link.

        Where steps hide the link, no wait shows that it has recovered. So a link that has slowed is
        also timed whenever that takes 1 % of the time."""
        if not all(each.step for each in reports):
            return False
        slowed = self.exchange > 1.5 * self.fastest
        if slowed and (steps - self.probed) * self.step_time >= 100 * self.probe:
            self.probed = steps
            return True
        waited = min(each.waited for each in reports)
        low, high = sorted((waited, self.waiting))
        if high < 1.5 * low or high - low < 0.05 * max(each.step for each in reports):
            self.unexplained = 0.0
            return False
        self.unexplained += (high - low) * (steps - self.reviewed)
        if self.unexplained < self.probe:
            return False
        self.waiting = waited  # whatever the probe finds, this is usual now
        self.unexplained, self.probed = 0.0, steps
        return True

    def new_step_times(self, reports: Sequence[Report]) -> list[float] | None:
        """The ranks' step times, if one differs from what the rule was told."""
        if not all(each.step for each in reports):
            return None
        times = [max(each.step - self.codec, each.step / 2) for each in reports]
        return times if times_differ(times, self.step_times) else None

    def shown_differs(self, fields: Sequence[Any]) -> bool:
        """Whether these `shown_fields` differ from what the rule was told."""
        (periods, rate), (asked, then) = fields, self.asked
        return periods != asked or not then / 1.5 <= rate <= 1.5 * then


def following_from(state: Mapping[str, Any]) -> Following:
    """From its `state_dict`, which is not changed."""
    return Following(**asdict(Following(**state)))

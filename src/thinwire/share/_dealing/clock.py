"""What dividing saves, judged by undivided passes.

A machine's speed drifts, so an undivided pass stands only for its own moment. But the first host
also times its part of each divided pass. That *pace* carries a timing over to other moments.

Its seconds are those from step to step, see `timeline.py`.
"""

from __future__ import annotations

import contextlib
import math
import statistics
from collections import defaultdict, deque
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field

from thinwire.share import _time

SAMPLES = 2
"""Undivided passes of each kind that are timed at least."""

_NEAREST = 5
"""Passes of which a median is taken."""

_SURROUNDING = 3
"""The passes on either side of a stretch's start or end that belong to that moment."""

_STRETCHES = 12
"""Stretches whose timings are pooled, since the speed may have changed just beside any one."""


@dataclass(frozen=True)
class Timing:
    """Some work that this machine has computed, and how long that took."""

    work: float = 0.0
    seconds: float = 0.0

    def __add__(self, other: Timing) -> Timing:
        return Timing(self.work + other.work, self.seconds + other.seconds)


@dataclass(frozen=True)
class Saving:
    """The seconds that this machine would have needed more, and how far its timings disagree."""

    seconds: float = 0.0
    low: float = 0.0
    high: float = 0.0

    @property
    def spread(self) -> tuple[float, float]:
        """How much less and more it may be."""
        return self.seconds - self.low, self.high - self.seconds

    def __add__(self, other: Saving) -> Saving:
        return Saving(self.seconds + other.seconds, self.low + other.low, self.high + other.high)


@dataclass
class _Stretch:
    """Divided passes of one kind in a row.

    Attributes:
        before: The undivided passes just before it, as `after` has those that have followed.
        first_pace: The `pace` of its first few passes. None while it has fewer.
        paced_work: The sum of each pass's work times its pace.
    """

    before: list[Timing]
    after: list[Timing] = field(default_factory=list)
    count: int = 0
    total: Timing = Timing()
    first_pace: float | None = None
    paces: deque[float] = field(default_factory=lambda: deque(maxlen=_SURROUNDING))
    paced_work: float = 0.0

    @property
    def pace(self) -> float:
        """The first host's in the last few passes. One of them may have compiled a new shape."""
        return statistics.median(self.paces)

    def add(self, timing: Timing, pace: float) -> None:
        """Note a further pass."""
        self.count += 1
        self.total += timing
        self.paces.append(pace)
        self.paced_work += timing.work * self.pace
        if self.count == _SURROUNDING:
            self.first_pace = self.pace
            self.paced_work = self.total.work * self.pace

    def factors(self) -> Iterator[float]:
        """At its start and its end, an undivided pass's time over what the pace would suggest."""
        for samples, pace in ((self.before, self.first_pace), (self.after, self.pace)):
            if samples and pace:
                yield statistics.median_low(x.seconds / x.work for x in samples) / pace

    def saving(self, seconds_alone: Iterable[float]) -> Saving:
        """By the median and the quartiles of some estimates for all its passes."""
        estimates = sorted(seconds_alone)
        middle = statistics.median_low(estimates)
        quarter = len(estimates) // 4
        bounds = estimates[quarter], min(2 * middle, estimates[-1 - quarter])
        return Saving(*(alone - self.total.seconds for alone in (middle, *bounds)))


class Clock:
    """Counts the run's passes, and compares divided ones with undivided ones of the same kind.

    The scheduler gives it each pass's time, by `undivided` or `divided`, and asks it what a pass
    would take alone. The summary reads `saving`. The clock itself decides nothing.

    Attributes:
        passes: The number of passes so far.
        overhead: The seconds that checks and admissions have taken.
        num_kinds: The number of kinds of passes that alternate, as a GAN's two do.
    """

    def __init__(self) -> None:
        self.passes = 0
        self.overhead = 0.0
        self.num_kinds = 1
        self._saved = Saving()
        self._alone: dict[Hashable, deque[Timing]] = defaultdict(lambda: deque(maxlen=32))
        self._long: dict[Hashable, deque[_Stretch]] = defaultdict(deque)
        self._open: dict[Hashable, _Stretch] = {}
        self._recent: deque[Hashable] = deque(maxlen=16)

    @property
    def saving(self) -> Saving | None:
        """What dividing has saved so far, less the time of checks. None before any comparison."""
        known = [kind for kind in self._open if not self.missing_samples(kind)]
        savings = [self._reckon_short(kind) for kind in known]
        for kind in self._long:
            savings += [] if self.missing_samples(kind) else self._reckon_long(kind)
        if self._open and not (savings or self._saved.seconds):
            return None
        lost = Saving(-self.overhead, -self.overhead, -self.overhead)
        return sum(savings, self._saved + lost)

    @property
    def saved(self) -> float | None:
        """The seconds of `saving`."""
        return None if (saving := self.saving) is None else saving.seconds

    @contextlib.contextmanager
    def checking(self) -> Iterator[None]:
        """Count the block's time as overhead, once however the blocks are nested."""
        began = _time.now() - self.overhead
        try:
            yield
        finally:
            self.overhead = _time.now() - began

    def undivided(self, kind: Hashable, work: float, seconds: float) -> None:
        """Note a pass that this machine has computed alone."""
        self._note_kind(kind)
        self._alone[kind].append(Timing(work, seconds))
        if stretch := self._open.get(kind):
            stretch.after.append(Timing(work, seconds))
            if len(stretch.after) == _SURROUNDING:
                self._close(kind)

    def divided(self, kind: Hashable, work: float, seconds: float, pace: float = 1.0) -> None:
        """Note a pass in which joiners had a part."""
        self._note_kind(kind)
        if kind not in self._open:
            self._open[kind] = _Stretch(list(self._alone[kind])[-_SURROUNDING:])
        elif (between := self._open[kind].after) and not self.missing_samples(kind):
            self._close(kind)
            self._open[kind] = _Stretch(between)
        stretch = self._open[kind]
        stretch.add(Timing(work, seconds), pace)
        if stretch.count == _SURROUNDING:
            self._long[kind].append(stretch)

    def missing_samples(self, kind: Hashable) -> int:
        """The undivided passes that must still be timed before `estimate` can be trusted."""
        return max(0, SAMPLES - len(self._alone[kind]))

    def num_uncompared(self, kind: Hashable) -> int:
        """The number of divided passes whose saving has yet to be reckoned."""
        return self._open[kind].count if kind in self._open else 0

    def estimate(self, kind: Hashable, work: float) -> float:
        """The seconds of an undivided pass."""
        # Of two timings, the longer may have loaded a library.
        return statistics.median_low(self._estimates(kind, work))

    def forget_old_samples(self) -> None:
        """Let the next few undivided passes decide the estimates."""
        for samples in self._alone.values():
            while len(samples) > SAMPLES:
                samples.popleft()

    def _note_kind(self, kind: Hashable) -> None:
        """Count the kinds that alternate. A search's finished models are none."""
        if kind in self._recent:
            self.num_kinds = len(self._recent) - self._recent.index(kind)
            self._recent.remove(kind)
        self._recent.append(kind)

    def _close(self, kind: Hashable) -> None:
        self._saved += self._reckon_short(kind)
        del self._open[kind]
        if len(self._long[kind]) == _STRETCHES:
            self._saved += self._reckon_long(kind)[0]
            self._long[kind].popleft()

    def _reckon_short(self, kind: Hashable) -> Saving:
        """An open stretch without a pace of its own is of one moment with its neighbours."""
        stretch = self._open[kind]
        if stretch.first_pace is not None:
            return Saving()
        estimates = self._estimates(kind, stretch.total.work / stretch.count)
        return stretch.saving(stretch.count * seconds for seconds in estimates)

    def _reckon_long(self, kind: Hashable) -> list[Saving]:
        stretches = self._long[kind]
        factors = [factor for stretch in stretches for factor in stretch.factors()]
        return [x.saving(factor * x.paced_work for factor in factors) for x in stretches]

    def _estimates(self, kind: Hashable, work: float) -> list[float]:
        """The seconds of an undivided pass by those of a similar size, the latest first."""
        samples = list(reversed(self._alone[kind]))
        # A size within a quarter counts as equal, so that the latest decide.
        samples.sort(key=lambda x: max(0.25, abs(math.log(x.work / work))))
        return [sample.seconds * work / sample.work for sample in samples[:_NEAREST]]

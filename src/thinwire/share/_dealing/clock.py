"""What dividing saves, judged by undivided passes.

Its seconds are those from step to step, see `timeline.py`.
"""

from __future__ import annotations

import contextlib
import math
import statistics
from collections import defaultdict, deque
from collections.abc import Hashable, Iterator
from dataclasses import dataclass

from thinwire.share import _time

SAMPLES = 2
"""Undivided passes of each kind that are timed at least."""

_NEAREST = 5
"""Passes of which a median is taken."""

_SURROUNDING = 3
"""Undivided passes by which the divided ones between the last two of them are reckoned."""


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
        self._open: dict[Hashable, tuple[int, Timing]] = {}
        self._recent: deque[Hashable] = deque(maxlen=16)

    @property
    def saving(self) -> Saving | None:
        """What dividing has saved so far, less the time of checks. None before any comparison."""
        known = [kind for kind in self._open if len(self._alone[kind]) >= SAMPLES]
        if self._open and not (known or self._saved.seconds):
            return None
        lost = Saving(-self.overhead, -self.overhead, -self.overhead)
        return sum(map(self._reckon, known), self._saved + lost)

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
        if kind in self._open and len(self._alone[kind]) >= SAMPLES:
            self._saved += self._reckon(kind)
            del self._open[kind]

    def divided(self, kind: Hashable, work: float, seconds: float) -> None:
        """Note a pass in which joiners had a part."""
        self._note_kind(kind)
        count, total = self._open.get(kind, (0, Timing()))
        self._open[kind] = count + 1, total + Timing(work, seconds)

    def missing_samples(self, kind: Hashable) -> int:
        """The undivided passes that must still be timed before `estimate` can be trusted."""
        return max(0, SAMPLES - len(self._alone[kind]))

    def num_uncompared(self, kind: Hashable) -> int:
        """The number of divided passes whose saving has yet to be reckoned."""
        return self._open[kind][0] if kind in self._open else 0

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

    def _reckon(self, kind: Hashable) -> Saving:
        """What the divided passes since the last reckoning have saved."""
        count, total = self._open[kind]
        estimates = self._estimates(kind, total.work / count)
        middle = statistics.median_low(estimates[:_SURROUNDING])
        low = min(middle, *estimates[:2])
        high = min(2 * middle, max(middle, *estimates[:2]))
        return Saving(*(count * alone - total.seconds for alone in (middle, low, high)))

    def _estimates(self, kind: Hashable, work: float) -> list[float]:
        """The seconds of an undivided pass by those of a similar size, the latest first."""
        samples = list(reversed(self._alone[kind]))
        # A size within a quarter counts as equal, so that the latest decide.
        samples.sort(key=lambda x: max(0.25, abs(math.log(x.work / work))))
        return [sample.seconds * work / sample.work for sample in samples[:_NEAREST]]

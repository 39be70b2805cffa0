"""The time that a rank needs for a step, without its waits for other ranks."""

from __future__ import annotations

import contextlib
import statistics
from collections.abc import Callable, Iterator, Sequence

from thinwire.loop.data._timing import LoadingClock
from thinwire.wire.base import Comm
from thinwire.wire.meter import Meter

_RARE_PAUSE = 10
"""A step that takes so many times the median holds something else that the script has done."""


class StepTimer:
    """Times the steps of one rank. It never waits for an accelerator: its caller does, if it must.

    The end of a step is the beginning of the next, unless `begin` or `pause` says otherwise.

    Args:
        comms: the rank's endpoints, one for each optimizer.
        by_work: whether to count a simulated machine's work, and not its time. A simulation's meter
            lacks the waits for control messages, which would pass for work.
        others: returns the endpoints of other models, whose waits fall into these steps too.

    Attributes:
        loading: keeps the waits for a loader apart, for as long as it is started.
        seconds: the time of each step, without the waits.
        waited: the seconds in which those steps have waited for other ranks.
    """

    def __init__(
        self,
        comms: Sequence[Comm],
        by_work: bool = False,
        others: Callable[[], Sequence[Comm]] = tuple,
    ):
        self._comms = comms
        self._others = others
        self._meters: dict[int, Meter] = {}  # also of trainings that have ended since
        self._by_work = by_work
        self.loading = LoadingClock(comms[0].now)
        self.seconds: list[float] = []
        self.waited = 0.0
        self._loaded: list[float] = []
        self._began: float | None = None
        self._waited_before = 0.0
        self._loaded_before = 0.0

    def begin(self, ago: float = 0.0) -> None:
        """A step began so many seconds ago. What was loaded since the last one counts for it."""
        if self._began is None:
            self._loaded_before = self.loading.steady
        self._began = self._busy() - ago
        self._waited_before = self._all_waits()

    @property
    def is_paused(self) -> bool:
        """Whether no step is being timed."""
        return self._began is None

    def elapsed(self) -> float:
        """The seconds of the step under way; 0 in a pause."""
        return 0.0 if self._began is None else self._busy() - self._began

    def end(self) -> None:
        """A step has ended."""
        now = self._busy()
        waits = self._all_waits()
        if self._began is not None:
            self.seconds.append(now - self._began)
            self._loaded.append(self.loading.steady - self._loaded_before)
            self.waited += waits - self._waited_before
        self._began = now
        self._waited_before = waits
        self._loaded_before = self.loading.steady

    def pause(self) -> None:
        """Leave out the time until the next `begin` or `end`."""
        self._began = None

    @contextlib.contextmanager
    def leaving_out(self) -> Iterator[None]:
        """What happens within is no part of the step under way."""
        before = self.elapsed()
        yield
        if self._began is not None:
            self._began += self.elapsed() - before

    def drop_last(self) -> None:
        """The last step was none, since the script has skipped it."""
        del self.seconds[-1:]
        del self._loaded[-1:]

    def clear(self) -> None:
        """Forget all times, and pause."""
        self.seconds = []
        self._loaded = []
        self.waited = 0.0
        self.pause()

    def median(self, last: int = 0) -> float:
        """The usual time of the `last` steps, or of all. It has the mean of the waits for a loader,
        whose workers deliver in bursts."""
        return statistics.median(self.seconds[-last:]) + statistics.fmean(self._loaded[-last:])

    def least(self) -> float:
        """The same with the shortest step, in which nothing else has disturbed the rank."""
        return min(self.seconds) + statistics.fmean(self._loaded)

    def mean(self) -> float:
        """The mean time, without rare long pauses. It suits steps that include their loading."""
        longest = _RARE_PAUSE * statistics.median(self.seconds)
        usual = [seconds for seconds in self.seconds if seconds <= longest]
        return statistics.fmean(usual or self.seconds)

    def _busy(self) -> float:
        """A clock that stands still while this rank waits for other ranks or for a loader."""
        if self._by_work:
            return self._comms[0].meter.computed
        return self._comms[0].now() - self._all_waits() - self.loading.total

    def _all_waits(self) -> float:
        if self._comms[0].simulated:  # each gives a copy of the process's one meter
            return self._comms[0].meter.waited
        self._meters |= {id(comm.meter): comm.meter for comm in (*self._comms, *self._others())}
        return sum(meter.waited for meter in self._meters.values())

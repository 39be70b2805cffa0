"""What the ranks tell each other now and then, so that `auto` notices a run that changes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from thinwire.loop.base._control import AbstractGather

_LEAST_STEPS = 16
_LEAST_SECONDS = 1.0
"""Between two reviews."""


class TimesReport(NamedTuple):
    """One rank's steps since the last review.

    Attributes:
        steps: the global step of the review; -1 if the rank's optimizers are at different ones.
        step_time: the seconds of a step, without its waits; 0 if none was timed.
        waited: the seconds for which a step has waited for other ranks.
        is_hindered: whether the loop can't take steps by speed.
        signs: from `GradientSigns.read`.
    """

    steps: int
    step_time: float
    waited: float
    is_hindered: bool
    signs: Sequence[int]


class Reviews:
    """A review sends a report, and reads those of the review before. So no rank waits for one.

    Args:
        gather: carries the reports.
        size: the number of ranks.

    Attributes:
        due: the global step of the next review; infinite once the ranks can't meet any more.
    """

    def __init__(self, gather: AbstractGather, size: int):
        self.due: float = _LEAST_STEPS
        self._gather = gather
        self._size = size
        self._has_posted = False

    @property
    def is_held(self) -> bool:
        """Whether the ranks still meet."""
        return self.due < math.inf

    def restart(self, steps: int) -> None:
        """Count from here: the first choice is made, or a checkpoint is loaded."""
        if self.is_held:
            self.due = steps + _LEAST_STEPS

    def leave(self) -> None:
        """This rank comes to no further review."""
        if self.is_held:
            self.due = math.inf
            self._gather.leave()

    def hold(self, own: TimesReport, steps: int, is_watching: bool) -> list[TimesReport]:
        """Return all ranks' last reports, or none. All ranks call at the same step. May block.

        Args:
            own: this rank's new report.
            steps: the global steps that are done.
            is_watching: whether the next review should come as soon as it may.
        """
        reports = self._read()
        if self.is_held:
            self._gather.post(list(own))
            self._has_posted = True
            slowest = max((report.step_time + report.waited for report in reports), default=0.0)
            stride = math.ceil(_LEAST_SECONDS / slowest) if slowest and not is_watching else 0
            self.due = steps + max(stride, _LEAST_STEPS)
        return reports

    def _read(self) -> list[TimesReport]:
        if not self._has_posted:
            return []
        self._has_posted = False
        reports = [TimesReport(*values) for values in self._gather.wait()]
        steps = {report.steps for report in reports}
        if len(reports) < self._size or len(steps) > 1 or min(steps) < 0:
            self.leave()  # no step is left at which all could change together
            return []
        return reports

"""What the ranks tell each other now and then, so that `auto` notices a run that changes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from thinwire.loop.base._control import Control
from thinwire.loop.base._reports import ReportExchange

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
        signs: from `GradientSigns.read`, or None if the ranks' data may differ.
        buffer_bytes: see `Loop`.
    """

    steps: int
    step_time: float
    waited: float
    is_hindered: bool
    signs: Sequence[int] | None
    buffer_bytes: int = 0


class Reviews:
    """A review sends a report, and reads those of the review before. So no rank waits for one.

    Args:
        control: reaches the other ranks.
    """

    def __init__(self, control: Control):
        self._exchange = ReportExchange(control, "reviews of auto", TimesReport)
        self._due = _LEAST_STEPS

    @property
    def due(self) -> float:
        """The global step of the next review; infinite once the ranks can't meet any more."""
        return self._due if self._exchange.is_open else math.inf

    def restart(self, steps: int) -> None:
        """Count from here: the first choice is made, or a checkpoint is loaded."""
        self._due = steps + _LEAST_STEPS

    def leave(self) -> None:
        """This rank comes to no further review."""
        self._exchange.leave()

    def hold(self, own: TimesReport, steps: int, is_watching: bool) -> list[TimesReport]:
        """Return all ranks' last reports, or none. All ranks call at the same step. May block.

        Args:
            own: this rank's new report.
            steps: the global steps that are done.
            is_watching: whether the next review should come as soon as it may.
        """
        reports = self._exchange.read() if self._exchange.is_posted else []
        if any(report.steps < 0 or report.steps != reports[0].steps for report in reports):
            self.leave()  # no step is left at which all could change together
        if not self._exchange.is_open:
            return []
        self._exchange.post(own)
        slowest = max((report.step_time + report.waited for report in reports), default=0.0)
        stride = math.ceil(_LEAST_SECONDS / slowest) if slowest and not is_watching else 0
        self._due = steps + max(stride, _LEAST_STEPS)
        return reports

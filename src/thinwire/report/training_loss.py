"""A run's training loss over all ranks, and how much of it is noise."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from thinwire.report.reader import RunRecord

_ONE_MODEL = ("alone", "ddp", "ssgd", "topk", "gtopk")
"""The methods that surely took no local steps, for records that don't say."""

_LEAST_POINTS = 8
"""The noise is read from the last quarter of a run, and from at least so many points."""

_CANCELLED = 0.25
"""The most that is left of a run's noise in its gap to a run with the same samples. Between
independent runs, the gap has 1.4 times the noise."""


@dataclass(frozen=True, kw_only=True)
class TrainingLoss:
    """Points in the order of the training, as arrays of equal length.

    Args:
        steps: at which each point ends.
        times: the seconds of those steps.
        values: the mean loss of each point; not finite where none is known.
        weights: its samples, or 1 where a point is a single batch.
    """

    steps: np.ndarray
    times: np.ndarray
    values: np.ndarray
    weights: np.ndarray

    def finite(self) -> TrainingLoss:
        """The points that have a loss."""
        known = np.isfinite(self.values)
        return TrainingLoss(
            steps=self.steps[known],
            times=self.times[known],
            values=self.values[known],
            weights=self.weights[known],
        )


def training_loss(run: RunRecord, rank: int | None = None) -> TrainingLoss:
    """The loss of all ranks by their samples, or of one rank. A record without mean losses, such as
    a task's or an older one, gives the single batches of its `step` lines."""
    if not run.mean_losses:
        lines = sorted(run.steps, key=lambda line: line.time)
        return TrainingLoss(
            steps=np.array([line.step for line in lines], float),
            times=np.array([line.time for line in lines], float),
            values=np.array([line.loss for line in lines], float),
            weights=np.ones(len(lines)),
        )
    means = [line for line in run.mean_losses if rank in (None, line.rank)]
    steps, point = np.unique([line.step for line in means], return_inverse=True)
    weights = np.bincount(point, [line.samples for line in means])
    sums = np.bincount(point, [line.samples * line.loss for line in means])
    times = _times_of(run, steps)
    return TrainingLoss(steps=steps, times=times, values=sums / weights, weights=weights)


def _times_of(run: RunRecord, steps: np.ndarray) -> np.ndarray:
    """When rank 0 was at these steps. Only some have a line."""
    known = sorted((line.step, line.time) for line in run.steps) or [(0, 0.0)]
    (first_step, first_time), (last_step, last_time) = known[0], known[-1]
    if steps[-1] > last_step:
        # A script may evaluate and save between its last step and its end.
        pace = (last_time - first_time) / (last_step - first_step) if last_step > first_step else 0
        time = last_time + pace * (steps[-1] - last_step) if pace else run.time
        known.append((steps[-1], min(time, run.time)))
    return np.interp(steps, [step for step, _ in known], [time for _, time in known])


def running_mean(loss: TrainingLoss, window: float) -> tuple[np.ndarray, np.ndarray]:
    """Times and means over the last `window` of weight, from where so much has come."""
    weights = np.cumsum([0.0, *loss.weights])
    sums = np.cumsum([0.0, *(loss.weights * loss.values)])
    is_full = weights[1:] >= window
    before = np.interp(weights[1:] - window, weights, sums)
    return loss.times[is_full], ((sums[1:] - before) / window)[is_full]


def standard_error(values: np.ndarray, weights: np.ndarray, window: float) -> float:
    """That of a mean over so much weight, near the end of a run. Infinite for too few points.

    Neighbouring points differ by their noise, and by a trend, which is taken out.
    """
    count = max(_LEAST_POINTS, len(values) // 4)
    values, weights = values[-count:], weights[-count:]
    if len(values) < 3:
        return math.inf
    changes = np.diff(values)
    squares = (changes - changes.mean()) ** 2 / (1 / weights[1:] + 1 / weights[:-1])
    return math.sqrt(squares.sum() / (len(changes) - 1) / window)


def has_local_steps(run: RunRecord) -> bool:
    """Whether each rank's loss may be that of its own weights, which have just fitted its data."""
    if run.mean_losses:
        return any(line.local for line in run.mean_losses)
    return len(run.start.nodes) > 1 and run.start.method not in _ONE_MODEL


def shares_noise(first: RunRecord, second: RunRecord) -> bool:
    """Whether two runs' losses go up and down together, as when each step has had the same samples.
    That noise cancels in a comparison."""
    one, other = training_loss(first).finite(), training_loss(second).finite()
    if len(one.steps) < _LEAST_POINTS or not np.array_equal(one.steps, other.steps):
        return False
    left = standard_error(one.values - other.values, one.weights, 1.0)
    return left <= _CANCELLED * standard_error(one.values, one.weights, 1.0)

"""Cycles of local steps whose length a server decides."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import torch

from thinwire.worker import Worker

_LEAST_CYCLES = 8

_PAUSE = 10
"""A step that takes so many times as long as the median one includes other work of the script."""


@dataclass
class Cycle:
    """A worker's steps since its last commit, with their summed seconds and losses."""

    steps: int = 0
    seconds: float = 0.0
    losses: float = 0.0
    step_times: list[float] = field(default_factory=list)

    @property
    def step_time(self) -> float:
        """Mean seconds of a step."""
        return self.seconds / self.steps

    @property
    def usual_step_time(self) -> float:
        """The same without pauses, such as for an evaluation or a compilation."""
        longest = _PAUSE * statistics.median_low(self.step_times)
        return statistics.fmean(seconds for seconds in self.step_times if seconds <= longest)

    @property
    def loss(self) -> float:
        """Mean training loss; NaN where a user's loop logs none."""
        return self.losses / self.steps


def cycles(
    w: Worker,
    step: Callable[[torch.Tensor], object],
    due: Callable[[Cycle], bool],
    first_limit: float = math.inf,
    floor: float = 0.0,
) -> Iterator[Cycle]:
    """Take steps, and stop after each cycle for the caller's commit. The last may be shorter.

    A cycle also ends after an eighth of the plan's steps: where a commit takes as long as
    thousands of steps, one cycle would use up all samples of the run.

    A script has no planned length, and its first steps may include a warm-up, a compilation or an
    evaluation. A server that plans by those times, of any worker, asks for cycles of hundreds of
    steps. So a script's cycle is at most twice as long as the longest before it, and the server
    soon learns the true times.

    Args:
        w: the worker.
        step: called with each gradient.
        due: whether the cycle is complete.
        first_limit: the steps that a script's cycle may have from the start.
        floor: the seconds before which that limit ends no cycle.
    """
    limit = first_limit if math.isinf(w.plan.steps) else math.inf
    cycle, began = Cycle(), w.comm.now()
    for batch in w.batches(steps=math.inf):
        step(w.gradient(batch))
        cycle.steps += 1
        cycle.losses += w.loss
        seconds = w.comm.now() - began
        cycle.step_times.append(seconds - cycle.seconds)
        cycle.seconds = seconds
        at_limit = cycle.steps >= limit and cycle.seconds >= floor
        if due(cycle) or at_limit or cycle.steps * _LEAST_CYCLES >= w.plan.steps:
            limit = max(limit, 2 * cycle.steps)
            yield cycle
            cycle, began = Cycle(), w.comm.now()
    if cycle.steps:
        yield cycle

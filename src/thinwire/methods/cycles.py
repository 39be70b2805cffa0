"""Cycles of local steps whose length a server decides."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch

from thinwire.worker import Worker

_LEAST_CYCLES = 8


@dataclass
class Cycle:
    """A worker's steps since its last commit, with their summed seconds and losses."""

    steps: int = 0
    seconds: float = 0.0
    losses: float = 0.0

    @property
    def step_time(self) -> float:
        """Mean seconds of a step."""
        return self.seconds / self.steps

    @property
    def loss(self) -> float:
        """Mean training loss; NaN where a user's loop logs none."""
        return self.losses / self.steps


def cycles(
    w: Worker, step: Callable[[torch.Tensor], object], due: Callable[[Cycle], bool]
) -> Iterator[Cycle]:
    """Take steps, and stop after each cycle for the caller's commit. The last may be shorter.

    A cycle also ends after an eighth of the plan's steps: where a commit takes as long as
    thousands of steps, one cycle would use up all samples of the run.

    Args:
        w: the worker.
        step: called with each gradient.
        due: whether the cycle is complete.
    """
    cycle, began = Cycle(), w.comm.now()
    for batch in w.batches(steps=math.inf):
        step(w.gradient(batch))
        cycle.steps += 1
        cycle.losses += w.loss
        cycle.seconds = w.comm.now() - began
        if due(cycle) or cycle.steps * _LEAST_CYCLES >= w.plan.steps:
            yield cycle
            cycle, began = Cycle(), w.comm.now()
    if cycle.steps:
        yield cycle

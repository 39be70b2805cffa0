"""Checks a plan that was made from the times of a script's first steps.

Those steps may include a GPU's warm-up, a compilation or an evaluation. A warm-up of several equal
steps looks like a slow machine until it is over, so no median of the first steps can leave it out.
The plan is therefore made at once, and made again if later steps turn out to be much faster.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median

import torch

from thinwire.worker import Worker

WARM_UP_FACTOR = 2.0
"""Steps that took so many times as long as later ones were a warm-up, and not noise."""

_STEPS, _TIMED = 32, 8
"""A plan is checked after so many steps, by the last few of them."""


def steps_until_check(w: Worker) -> int:
    """The steps to take under a first plan; 0 in a built-in task, whose plan stays."""
    return _STEPS if math.isinf(w.plan.steps) else 0


def was_warming_up(w: Worker, assumed: float, step_times: Sequence[float]) -> bool:
    """Whether any rank's steps have become much faster than the plan has assumed. Blocks.

    Args:
        w: the worker.
        assumed: the seconds of computing in one of this rank's steps, as timed for the plan.
        step_times: the same for each of the `steps_until_check`; fewer if the training has ended.
    """
    if len(step_times) < _STEPS:
        return False
    is_faster = assumed > WARM_UP_FACTOR * median(step_times[-_TIMED:])
    return any(w.all_gather(torch.tensor([float(is_faster)], device="cpu")))

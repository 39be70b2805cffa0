"""The losses by which runs are ranked when the target is a loss."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from thinwire.report.reader import Record, RunRecord

_WINDOW = 0.1
"""Share of a run's training losses that are averaged, so that one easy batch reaches no target."""


@dataclass(frozen=True, kw_only=True)
class Losses:
    """One run's finite losses.

    Args:
        times: seconds, rising; not empty.
        values: the test loss, or the mean of the training losses that came last, at each time.
        first: the first loss logged.
        diverged: whether the loss stopped being a number before the run ended.
    """

    times: list[float]
    values: list[float]
    first: float
    diverged: bool


def loss_metric(record: Record) -> str:
    """ "test_loss" if any evaluation has a loss, otherwise "loss", the training loss."""
    tested = any(math.isfinite(line.loss) for run in record.runs for line in run.evals)
    return "test_loss" if tested else "loss"


def losses_of(run: RunRecord, metric: str) -> Losses | None:
    """The losses of a run by a `loss_metric`; None if it logged none."""
    tested = metric == "test_loss"
    lines = sorted(run.evals if tested else run.steps, key=lambda line: line.time)
    known = [i for i, line in enumerate(lines) if math.isfinite(line.loss)]
    if not known:
        return None
    window = 1 if tested else math.ceil(_WINDOW * len(known))
    sums = np.convolve([lines[i].loss for i in known], np.ones(window), "valid")
    # NaN also stands for "not logged": only a gap longer than all before it is a divergence.
    usual = int(np.diff([-1, *known]).max()) + (not tested)
    return Losses(
        times=[lines[i].time for i in known[window - 1 :]],
        values=(sums / window).tolist(),
        first=lines[known[0]].loss,
        diverged=len(lines) - known[-1] > usual,
    )

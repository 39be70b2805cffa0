"""How the ranks of `continuous` agree on weights that a script has put into its model.

Such a *jump* is far larger than a round's steps, so its rounding to 4 bits would be too. And it is
one rank's guess, while the common model must keep equal bits on all ranks. So the lowest rank that
has jumped sends its weights in full precision, and they become the common model. A rank that has
loaded about the same keeps the steps that it has taken since. Any other goes on from them.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from thinwire import collectives
from thinwire._base.advice import method_words
from thinwire.collectives._moves import rank_in_run
from thinwire.wire._survivors import among_survivors
from thinwire.wire.base import Comm
from thinwire.wire.staging import HostCopy

_ALIKE = 0.1
"""Two ranks have loaded about the same if their weights differ by less than this part of their
norm. That holds where each goes back to a copy of its own, or takes its own moving average."""

_SAMPLES = 1 << 14
"""Weights by which that is judged."""


class Jump(NamedTuple):
    """A worker's weights after the first step that followed a large edit.

    Attributes:
        step: that step's global number.
        number: counts this worker's jumps, from 1.
        weights: the flat vector.
        is_pruning: whether the edit has set weights to zero.
    """

    step: float
    number: int
    weights: HostCopy
    is_pruning: bool


class Agreement(NamedTuple):
    """The weights from which all ranks go on.

    Attributes:
        step: the global step of the latest rank's jump.
        weights_P: the new common model, in main memory.
        own_P: the weights of this rank's jump, if it keeps its later steps; otherwise None.
        warning: what the user should know, or "". It doesn't name the step.
    """

    step: float
    weights_P: torch.Tensor
    own_P: torch.Tensor | None
    warning: str


def agree_on_jump(
    comm: Comm, jump: Jump | None, theta_P: torch.Tensor, dtype: torch.dtype
) -> Agreement | None:
    """Find the new common model. All tasks call. Blocks.

    Args:
        comm: the task's endpoint.
        jump: this rank's jump, if it has made one.
        theta_P: the common model so far.
        dtype: of the parameters.

    Returns:
        None if each rank that had jumped is lost.
    """
    own_P = None if jump is None else jump.weights.wait(comm)[0]
    numel = len(theta_P)
    stride = numel // _SAMPLES | 1
    theta_sample = HostCopy(theta_P[::stride].clone()).wait(comm)[0]

    def agree_among(living: Comm) -> Agreement | None:
        own_report = (0.0, False) if jump is None else (jump.step, jump.is_pruning)
        steps, prunings = _gather(living, *own_report)
        if not any(steps):
            return None
        root = next(rank for rank, step in enumerate(steps) if step)
        weights_P = own_P if living.rank == root else torch.empty(numel, dtype=dtype, device="cpu")
        assert weights_P is not None
        collectives.broadcast(living, weights_P, root, tag="jump")
        # A rank that has found no jump is near the common model.
        own_sample = theta_sample if own_P is None else own_P[::stride]
        is_alike = _are_alike(own_sample, weights_P[::stride])
        has_same_zeros = own_P is not None and torch.equal(own_P == 0, weights_P == 0)
        alike, same_zeros = _gather(living, is_alike, has_same_zeros)
        warning = ""
        if prunings[root] and not all(same_zeros):
            warning = (
                "the ranks have not pruned the same weights, so the averages make some pruned "
                "weights non-zero again. Under local steps the ranks' weights differ, and so do "
                f"masks that are made from them. For exact zeros, use {method_words('ssgd')}"
            )
        elif not all(alike):
            warning = (
                "the ranks have not loaded the same weights. All of them go on from those of "
                f"rank {rank_in_run(living, root)}"
            )
        return Agreement(max(steps), weights_P, own_P if is_alike else None, warning)

    return among_survivors(comm, agree_among)


def _are_alike(own: torch.Tensor, others: torch.Tensor) -> bool:
    return bool(torch.dist(own.double(), others.double()) <= _ALIKE * others.double().norm())


def _gather(comm: Comm, *numbers: float) -> list[list[float]]:
    """For each of these numbers, its values on all ranks. Blocks."""
    own = torch.tensor(numbers, dtype=torch.float64, device="cpu")
    return torch.stack(collectives.all_gather(comm, own, tag="jumps")).T.tolist()

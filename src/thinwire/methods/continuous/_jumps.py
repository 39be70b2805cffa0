"""How the ranks of `continuous` agree on weights that a script has put into its model.

Such a *jump* is far larger than a round's steps, so its rounding to 4 bits would be too. And it is
one rank's guess, while the common model must keep equal bits on all ranks. So the lowest rank that
has jumped sends its weights in full precision, and they become the common model. A rank that has
loaded about the same keeps the steps that it has taken since. Any other goes on from them.

Ranks that prune by their own weights get masks that differ a little. The zeros of that lowest rank
then hold for all (`KeptZeros`).

Shape suffixes: P all parameters, K kept zeros.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from thinwire import collectives
from thinwire._base.captures import outside_captures
from thinwire.collectives._moves import rank_in_run
from thinwire.wire._survivors import among_survivors
from thinwire.wire.base import Comm
from thinwire.wire.staging import HostCopy, copied_to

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
        disputed_K: the places that have been pruned, but not by this rank; or None.
    """

    step: float
    weights_P: torch.Tensor
    own_P: torch.Tensor | None
    warning: str
    disputed_K: torch.Tensor | None


class KeptZeros:
    """Takes back a worker's steps at weights that another rank has pruned and this one hasn't.

    A weight is only held while it is zero. So it is trained again as soon as the rank that has
    pruned it moves it, as when a script lifts its mask. Nothing here waits for a GPU.
    """

    def __init__(self) -> None:
        self._index_K: torch.Tensor | None = None
        self._was_zero_K: torch.Tensor | None = None

    def add(self, disputed_K: torch.Tensor | None, params_P: torch.Tensor) -> None:
        """Hold these places too, and undo the steps that they have had since the pruning."""
        if disputed_K is None:
            return
        index_K = copied_to(disputed_K, params_P.device)
        params_P.index_fill_(0, index_K, 0)
        self._index_K = index_K if self._index_K is None else torch.cat([self._index_K, index_K])

    def begin_step(self, params_P: torch.Tensor) -> None:
        """A step begins with these weights."""
        if self._index_K is not None:
            self._was_zero_K = params_P[self._index_K] == 0

    def end_step(self, params_P: torch.Tensor) -> None:
        """The optimizer has taken that step."""
        if self._index_K is not None and self._was_zero_K is not None:
            params_P[self._index_K] = params_P[self._index_K].masked_fill(self._was_zero_K, 0)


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
    with outside_captures():
        sample_copy = HostCopy(theta_P[::stride].clone())
    theta_sample = sample_copy.wait(comm)[0]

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
        (alike,) = _gather(living, is_alike)
        warning = ""
        if not all(alike):
            warning = (
                "the ranks have not loaded the same weights. All of them go on from those of "
                f"rank {rank_in_run(living, root)}"
            )
        disputed_K = _disputed(own_P, weights_P) if prunings[root] else None
        return Agreement(max(steps), weights_P, own_P if is_alike else None, warning, disputed_K)

    return among_survivors(comm, agree_among)


def _disputed(own_P: torch.Tensor | None, weights_P: torch.Tensor) -> torch.Tensor | None:
    is_disputed_P = weights_P == 0
    if own_P is not None:
        is_disputed_P &= own_P != 0
    return is_disputed_P.nonzero()[:, 0] if is_disputed_P.any() else None


def _are_alike(own: torch.Tensor, others: torch.Tensor) -> bool:
    return bool(torch.dist(own.double(), others.double()) <= _ALIKE * others.double().norm())


def _gather(comm: Comm, *numbers: float) -> list[list[float]]:
    """For each of these numbers, its values on all ranks. Blocks."""
    own = torch.tensor(numbers, dtype=torch.float64, device="cpu")
    return torch.stack(collectives.all_gather(comm, own, tag="jumps")).T.tolist()

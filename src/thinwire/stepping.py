"""SGD on a vector of a method's own, beside the run's optimizer.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from thinwire.passes import step_bytes
from thinwire.wire.base import Comm, Work

__all__ = ["OwnOptimizer", "step_work"]


def step_work(params_P: torch.Tensor) -> Work:
    """An optimizer's step."""
    nbytes = step_bytes(params_P.numel(), params_P.itemsize)
    return Work(memory_bytes=nbytes, kind="step")


class OwnOptimizer:
    """What `Worker.optimizer` gives: SGD with momentum, in torch's arithmetic.

    Args:
        comm: charged with the steps.
        params: (P,), stepped in place.
        rate: the learning rate of the next step.
        momentum: 0..1; its buffer is `moving`.
        moving: (P,), zeros at first; None without momentum.
        nesterov: whether momentum looks ahead.
        weight_decay: at least 0.

    Attributes:
        params: as given.
    """

    def __init__(
        self,
        comm: Comm,
        params: torch.Tensor,
        rate: Callable[[], float],
        momentum: float,
        moving: torch.Tensor | None,
        nesterov: bool,
        weight_decay: float,
    ):
        self.params = params
        self._comm = comm
        self._rate = rate
        self._momentum = momentum
        self._moving = moving
        self._nesterov = nesterov
        self._weight_decay = weight_decay

    def apply(self, direction: torch.Tensor, part: slice = slice(None)) -> None:
        """One step against a gradient-like vector, which is left as it is.

        Args:
            direction: (P,), or as long as the part.
            part: of the parameters; the others and their momentum stay.
        """
        with self._comm.phase("apply"):
            self.step(direction, part)
            self._comm.spend(step_work(self.params[part]))

    def step(self, direction: torch.Tensor, part: slice) -> None:
        """As `apply`, without virtual time: for a caller that charges many pieces at once."""
        params = self.params[part]
        if self._weight_decay:
            direction = direction.add(params, alpha=self._weight_decay)
        if self._moving is not None:
            moving = self._moving[part].mul_(self._momentum).add_(direction)
            direction = direction.add(moving, alpha=self._momentum) if self._nesterov else moving
        params.add_(direction, alpha=-self._rate())

"""One machine's coded blocks of a layer, and their update, which keeps the code."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

import torch

from thinwire.coded._operators import LayerOperator, Matmul, Operator
from thinwire.coded.code import Code

Factors: TypeAlias = list[tuple[torch.Tensor, torch.Tensor]]
"""Input and error of each backward pass; the weights' gradient is the sum of their products."""


def sgd_step(
    operator: LayerOperator,
    weight: torch.Tensor,
    velocity: torch.Tensor,
    factors: Factors,
    settings: Sequence[float],
) -> torch.Tensor:
    """A step of `torch.optim.SGD`. Every term is linear, so coded blocks stay coded.

    Args:
        operator: of the layer.
        weight: (outputs, inputs, ...), changed in place.
        velocity: the momentum buffer, likewise; empty before the first step with momentum.
        factors: of the gradient.
        settings: learning rate, momentum, weight decay, factor of the gradient, Nesterov (1 or 0).

    Returns:
        The velocity.
    """
    lr, momentum, weight_decay, factor, nesterov = settings
    if not momentum:
        if weight_decay:
            weight.mul_(1 - lr * weight_decay)
        for x, error in factors:
            operator.add_gradient(weight, x, error, -lr * factor)
        return velocity
    gradient = weight * weight_decay
    for x, error in factors:
        operator.add_gradient(gradient, x, error, factor)
    velocity = velocity.mul_(momentum).add_(gradient) if velocity.numel() else gradient.clone()
    weight.add_(gradient.add_(velocity, alpha=momentum) if nesterov else velocity, alpha=-lr)
    return velocity


@dataclass
class Share:
    """One machine's part of a layer: a coded block of the weights' rows for the forward pass, and
    one of their columns for the backward pass.

    Args:
        rows: code of the weights' rows.
        columns: code of their columns.
        machine: which part of both.
        blocks: (rows part, columns part); the second is empty where there is no backward pass.
        momentum: the buffer of each; empty to begin with.
        operator: of the layer.
        inputs: by call, those that wait for their backward pass.
        factors: of the gradient.
    """

    rows: Code
    columns: Code
    machine: int
    blocks: list[torch.Tensor]
    momentum: list[torch.Tensor]
    operator: Operator = field(default_factory=Matmul)
    inputs: dict[int, torch.Tensor] = field(default_factory=dict)
    factors: Factors = field(default_factory=list)

    def update(self, *settings: float) -> None:
        """Step both blocks, see `sgd_step`."""
        (rows, columns), momentum = self.blocks, self.momentum
        factors = [(x, self._encoded(self.rows, error)) for x, error in self.factors]
        momentum[0] = sgd_step(self.operator, rows, momentum[0], factors, settings)
        if len(columns):
            factors = [(self._encoded(self.columns, x), error) for x, error in self.factors]
            velocity = _swapped(momentum[1])
            velocity = sgd_step(self.operator, _swapped(columns), velocity, factors, settings)
            momentum[1] = _swapped(velocity)

    def _encoded(self, code: Code, batch: torch.Tensor) -> torch.Tensor:
        return _swapped(code.encode_for(_swapped(batch), self.machine))

    def forget(self) -> None:
        """Drop gradients, and inputs that no backward pass has reached."""
        self.inputs.clear()
        self.factors.clear()

    @property
    def update_flops(self) -> float:
        """Operations of `update`."""
        positions = sum(error.numel() for _, error in self.factors) / self.rows.rows
        return 2 * positions * sum(block.numel() for block in self.blocks)


def _swapped(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.transpose(0, 1) if tensor.dim() > 1 else tensor

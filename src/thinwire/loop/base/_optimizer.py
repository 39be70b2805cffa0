"""What a script's optimizer holds."""

from __future__ import annotations

import torch
from torch import nn


def state_tensors(optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
    """Return the dense tensors of an optimizer's state, by names that are equal on all ranks."""
    return {
        f"{key} of parameter {index}": value
        for index, param in enumerate(optimized(optimizer))
        for key, value in optimizer.state.get(param, {}).items()
        if isinstance(value, torch.Tensor) and value.layout is torch.strided
    }


def optimized(optimizer: torch.optim.Optimizer) -> list[nn.Parameter]:
    """The parameters that an optimizer steps."""
    return [p for group in optimizer.param_groups for p in group["params"]]

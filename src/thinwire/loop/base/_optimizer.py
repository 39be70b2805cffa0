"""What a script's optimizer holds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import step_hooks


def state_tensors(optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
    """Return the dense tensors of an optimizer's state, by names that are equal on all ranks."""
    return {
        f"{key} of parameter {index}": value
        for index, param in enumerate(optimized(optimizer))
        for key, value in optimizer.state.get(param, {}).items()
        if isinstance(value, torch.Tensor) and value.layout is torch.strided
    }


def script_hooks(optimizer: torch.optim.Optimizer) -> list[Callable[..., Any]]:
    """The hooks around its step that aren't thinwire's."""
    hooks = [hook for table in step_hooks(optimizer) for hook in table.values()]
    return [x for x in hooks if not str(getattr(x, "__module__", "")).startswith("thinwire.")]


def optimized(optimizer: torch.optim.Optimizer) -> list[nn.Parameter]:
    """The parameters that an optimizer steps."""
    return [p for group in optimizer.param_groups for p in group["params"]]

"""What a script's optimizer holds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import local_shard, step_hooks
from thinwire.loop.base._shards import plain_parameter


def state_tensors(optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
    """Return the dense tensors of an optimizer's state, by names that are equal on all ranks."""
    return {
        f"{key} of parameter {index}": value
        for index, param in enumerate(optimized(optimizer))
        for key, value in state_of(optimizer, param).items()
        if value.layout is torch.strided
    }


def state_of(optimizer: torch.optim.Optimizer, param: nn.Parameter) -> dict[str, torch.Tensor]:
    """The tensors of an optimizer's state for one of `optimized`, or this rank's shards of them."""
    state = optimizer.state.get(vars(param).get("sharded", param), {})
    return {key: local_shard(x) for key, x in state.items() if isinstance(x, torch.Tensor)}


def script_hooks(optimizer: torch.optim.Optimizer) -> list[Callable[..., Any]]:
    """The hooks around its step that aren't thinwire's."""
    hooks = [hook for table in step_hooks(optimizer) for hook in table.values()]
    return [x for x in hooks if not str(getattr(x, "__module__", "")).startswith("thinwire.")]


def optimized(optimizer: torch.optim.Optimizer) -> list[nn.Parameter]:
    """The parameters that an optimizer steps, or the plain ones that stand for them."""
    return [plain_parameter(p) for group in optimizer.param_groups for p in group["params"]]

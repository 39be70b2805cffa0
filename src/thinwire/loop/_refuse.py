"""What cannot work, said before training begins."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import NoReturn

import torch
from torch import nn

from thinwire.errors import InputError
from thinwire.loop._optimizer import optimized
from thinwire.loop._wrappers import advice
from thinwire.methods import GradientCoding, Method
from thinwire.methods.serving import Served

_WRAPPERS = ("DistributedDataParallel", "DataParallel", "FullyShardedDataParallel", "FSDPModule")


def check(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Reject what is no plain model with a plain optimizer.

    Raises:
        InputError: naming the module, parameter or group.
    """
    if not isinstance(model, nn.Module):
        raise InputError(f"model is a {type(model).__name__}; allowed: a torch.nn.Module")
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise InputError(
            f"optimizer is a {type(optimizer).__name__}; allowed: a torch.optim.Optimizer. Call "
            "distribute() before another library wraps it"
        )
    if isinstance(optimizer, torch.optim.LBFGS):
        raise InputError(
            "optimizer is LBFGS, which takes many gradients in one step; allowed: optimizers that "
            "take one, such as SGD and AdamW"
        )
    for name, module in model.named_modules():
        _check_module(name or "the model", module)
    for name, param in model.named_parameters():
        if isinstance(param, nn.parameter.UninitializedParameter):
            raise InputError(
                f"parameter {name!r} has no shape yet: run one forward pass before distribute()"
            )
    _check_groups(model, optimizer)


def refuse_prepared(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Raise an InputError that names the line for a pair that a framework has prepared."""
    instead = advice(model, optimizer) if isinstance(model, nn.Module) else None
    if instead is not None:
        raise InputError(
            "DDP or a framework already synchronizes this model, so distribute() can't be "
            f"used: {instead}"
        )


def _check_module(name: str, module: nn.Module) -> None:
    kinds = [kind.__name__ for kind in type(module).__mro__]
    for wrapper in _WRAPPERS:
        if wrapper in kinds:
            raise InputError(
                f"{name} is wrapped in {wrapper}, which exchanges gradients itself; give "
                "distribute() the model inside (model.module)"
            )


def _check_groups(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    own = {id(p) for p in model.parameters()}
    for index, group in enumerate(optimizer.param_groups):
        for param in group["params"]:
            if id(param) not in own:
                raise InputError(
                    f"parameter group {index} of the optimizer holds a tensor of shape "
                    f"{tuple(param.shape)} that is not a parameter of the model; build the "
                    "optimizer from this model's parameters, and call distribute() for each pair"
                )


def check_method(method: Method, model: nn.Module, size: int) -> None:
    """Reject a method that cannot do what it says in a loop of this many ranks.

    Raises:
        InputError: naming the method and the setting.
    """
    name = type(method).__name__
    if reason := why_not_in_loops(method, size):
        raise InputError(reason)
    if method.traits.kind == "overlapped":
        for part, module in model.named_modules():
            if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse:
                raise InputError(
                    f"parameter '{part}.weight' has sparse gradients, which {name} can't send "
                    "during backward: build its layer with sparse=False, or take ssgd"
                )


def why_not_in_loops(method: Method, size: int) -> str:
    """Why a method can't run in a user's loop or framework on so many ranks; "" if it can."""
    name = type(method).__name__
    if method.traits.workers == "fastest" and size > 1:
        return f"method {name} needs one process, but {size} were started"
    if isinstance(method, GradientCoding) and size > 1:
        return (
            f"{name} needs other workers' batches, which a script's loop can't provide. "
            "Use thinwire run, or another method"
        )
    if isinstance(method, Served) and method.waits_for_faster and size > 1:
        return (
            f"{name} blocks ranks at different steps, so a script would hang at its next barrier. "
            "Use adsp or ssp, or train a task with thinwire run"
        )
    if not (method.num_servers or method.equal_steps or method.paced):
        return (
            f"{method}: this method can't take steps by speed in a script's loop. "
            "Use equal steps, or diloco or localsgd with tw.rounds()"
        )
    return ""


def refuse_outside_rounds(method: Method) -> NoReturn:
    """Raise the InputError for a step that can't go by speed."""
    raise InputError(
        f"{method}: steps by speed need a loop that lets thinwire count them:\n"
        "    for steps in tw.rounds(3000):\n        for step in steps:\n            ..."
    )


def warn_of_lora(method: Method, model: nn.Module) -> None:
    """Say where both factors of low-rank adapters are averaged after local steps."""
    names = " ".join(name.lower() for name, p in model.named_parameters() if p.requires_grad)
    both = any(f"lora_{a}" in names and f"lora_{b}" in names for a, b in ("ab", ("down", "up")))
    if both and not method.traits.lockstep and not method.num_servers:
        warnings.warn(
            f"{type(method).__name__} averages the two factors of each LoRA adapter separately, "
            "which is not the average of their products; the error grows with the steps between "
            "exchanges. Freeze the first factor (lora_A) before training to make it exact",
            stacklevel=5,
        )


def sparse_parameters(model: nn.Module, optimizer: torch.optim.Optimizer) -> set[int]:
    """Identities of the parameters whose gradients will be sparse, as far as can be told."""
    if isinstance(optimizer, torch.optim.SparseAdam):
        return {id(param) for param in optimized(optimizer)}
    tables = [m for m in model.modules() if isinstance(m, nn.Embedding | nn.EmbeddingBag)]
    return {id(table.weight) for table in tables if table.sparse}


def check_free(
    model: nn.Module, optimizer: torch.optim.Optimizer, taken: Sequence[nn.Parameter]
) -> None:
    """Reject parameters that another open loop trains already.

    Raises:
        InputError: naming the parameter.
    """
    busy, wanted = {id(p) for p in taken}, {id(p) for p in optimized(optimizer)}
    for name, param in model.named_parameters():
        if id(param) in wanted and id(param) in busy:
            raise InputError(
                f"parameter {name!r} has been given to distribute() already; call tw.finish() first"
            )

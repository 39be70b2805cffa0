"""A model's call and its backward pass. The first host and the joiners run the same code."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire._base.torch_internals import saves_on_cpu
from thinwire.share._checking.probe import GradOutputs
from thinwire.share._script.gradients import drop_guards
from thinwire.share._script.random import Generators
from thinwire.share._script.trees import tensors_of

Inputs = tuple[tuple[Any, ...], dict[str, Any]]


@dataclass(frozen=True, kw_only=True)
class CallTask:
    """All that a host needs to make a call as the script has made it.

    Attributes:
        autocast: The type to which the script casts, if it does.
        seed: The seed of the call's random numbers.
        choices: See `seeded`.
        generators: For a whole call, the first host's before it. They take the seed's place.
        saves_on_cpu: Whether the script keeps the call's activations in main memory.
    """

    inputs: Inputs
    autocast: torch.dtype | None
    seed: int = 0
    choices: Any = None
    generators: Generators | None = None
    saves_on_cpu: bool = field(default_factory=saves_on_cpu)


def autocast_type(device: torch.device) -> torch.dtype | None:
    """The type to which operations on this device are cast now."""
    if torch.amp.is_autocast_available(device.type) and torch.is_autocast_enabled(device.type):
        return torch.get_autocast_dtype(device.type)
    return None


def casting(device: torch.device, dtype: torch.dtype | None) -> Any:
    """A context with this `autocast_type`."""
    if autocast_type(device) == dtype or not torch.amp.is_autocast_available(device.type):
        return contextlib.nullcontext()
    return torch.autocast(device.type, dtype, enabled=dtype is not None)


def forward(model: Callable[..., Any], task: CallTask, inputs: Inputs, device: torch.device) -> Any:
    """Call the model as the script has."""
    saving = contextlib.nullcontext()
    if task.saves_on_cpu and device.type != "cpu":
        saving = torch.autograd.graph.save_on_cpu(pin_memory=device.type == "cuda")
    with torch.enable_grad(), casting(device, task.autocast), saving:
        output = model(*inputs[0], **inputs[1])
    drop_guards(tensors_of(output))
    return output


def backward(
    outputs: Sequence[torch.Tensor],
    grad_outputs: GradOutputs,
    keep: bool = False,
    leaves: Sequence[torch.Tensor] | None = None,
) -> None:
    """Add the gradients to `.grad` of the parameters and the inputs, or of these leaves only."""
    if used := [index for index in grad_outputs if outputs[index].requires_grad]:
        gradients = [grad_outputs[index].to(outputs[index]) for index in used]
        with casting(gradients[0].device, None):
            roots = [outputs[index] for index in used]
            torch.autograd.backward(roots, gradients, keep, inputs=leaves)


def sources_of(inputs: Inputs) -> list[torch.Tensor]:
    """The inputs that need gradients."""
    return [tensor for tensor in tensors_of(inputs) if tensor.requires_grad]

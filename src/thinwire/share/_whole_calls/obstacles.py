"""Why a backward pass can't leave its gradients for later."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn

from thinwire._base.torch_internals import accumulation_hooks, gradient_hooks
from thinwire.share._calls.graph import DOUBLE, INNER, INSPECTED
from thinwire.share._calls.way import BackwardPass
from thinwire.share._errors import RETURN_IT, UndividableError
from thinwire.share._script.reads import has_kept_gradients

_ONE_ADAPTER = (
    "Training only the largest of them would help, as --network_train_unet_only does in kohya's "
    "scripts"
)


def obstacle_in_pass(backward: BackwardPass) -> UndividableError | None:
    """What this pass needs at once, if anything."""
    calls = list(backward.calls)
    if backward.is_double:
        return UndividableError(DOUBLE)
    if backward.has_inner:
        return UndividableError(INNER, RETURN_IT)
    if len({call.model() for call in calls}) > 1:
        # A GAN or a policy needs all of its models, but one of several adapters can be left out.
        advice = _ONE_ADAPTER if any(call.of_adapters for call in calls) else ""
        return UndividableError("its loss comes from several models that train", advice)
    if len(calls) > 1:
        return UndividableError("its loss comes from several calls")
    if calls[0].inputs is None or any(map(_is_looked_at, calls[0].plain_inputs)):
        return UndividableError("the script needs the gradient of one of its inputs")
    if backward.wanted is not None:
        return UndividableError("the script asks autograd for gradients", "backward() would help")
    if backward.keeps_graph:
        return UndividableError("the script keeps the graph for a second backward pass")
    return UndividableError(INSPECTED) if calls[0].is_inspected([]) else None


def obstacle_in_weights(params: Sequence[torch.Tensor]) -> UndividableError | None:
    """How the script would see these gradients before they are complete, if it would."""
    if any(map(gradient_hooks, params)) or any(map(accumulation_hooks, params)):
        return UndividableError("a hook reads each call's gradient")
    if not all(issubclass(cls, nn.Parameter) for cls in set(map(type, params))):
        return UndividableError("its trained weights are of another class than nn.Parameter")
    if has_kept_gradients(params):
        return UndividableError(
            "the script keeps a reference to a gradient", "Reading `.grad` anew would help"
        )
    return None


def _is_looked_at(tensor: torch.Tensor) -> bool:
    """Whether the script gets a tensor's gradient without reading a leaf's `.grad`."""
    return bool(gradient_hooks(tensor) or accumulation_hooks(tensor) or tensor.retains_grad)

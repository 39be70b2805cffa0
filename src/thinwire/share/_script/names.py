"""The name by which the user knows a model."""

from __future__ import annotations

from torch import nn

from thinwire._base.torch_internals import SCRIPTED
from thinwire.share._script.modules import unwrapped


def model_name(model: nn.Module) -> str:
    """The name of its class, inside any wrappers.

    A wrapper has one child and stands in for it. Either it passes unknown attributes on, as
    Fabric's and PEFT's do, or it calls the child `module`, as torch's do.

    >>> from torch.optim.swa_utils import AveragedModel
    >>> model_name(AveragedModel(nn.Sequential(nn.Linear(2, 2))))
    'Sequential'
    """
    model = unwrapped(model)
    if isinstance(model, SCRIPTED):
        return str(model.original_name)
    children = dict(nn.Module.named_children(model))
    # Fabric holds a compiled model twice, with and without the compiler's wrapper.
    inner = {id(unwrapped(child)): child for child in children.values()}
    passes_on = type(model).__getattr__ is not nn.Module.__getattr__
    if len(inner) == 1 and (passes_on or "module" in children):
        return model_name(*inner.values())
    return type(model).__name__

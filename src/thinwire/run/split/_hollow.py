"""The layout of a model that has no miniature, for a run that skips the proof.

The full-size model runs without any weights, as on a rank that holds none of its modules: layers
return their input, and the other modules return zeros of the right shapes.
"""

from __future__ import annotations

import copy
import functools
from typing import Any

import torch
from torch import nn

from thinwire._base.observing import one_line
from thinwire._base.torch_internals import tree_map_only
from thinwire.errors import InputError
from thinwire.run.split._layout import Layout, layers_of, layout_of, outer_modules

_MAX_RETURNED = 4
"""The longest tuple that a layer is taken to return."""


def layout_without_weights(skeleton: Any) -> Layout:
    """The layout of a model on the meta device, which is left as it is.

    Raises:
        InputError: its forward pass needs more of its layers than their hidden states.
    """
    model = copy.deepcopy(skeleton).eval()
    vars(model.config.get_text_config())["output_router_logits"] = False
    path, layers = layers_of(model)
    outer = [module for _, module in outer_modules(model, "", path)]
    stubbed = {inner for module in (*outer, *layers) for inner in module.modules()}
    for module in outer:
        module.forward = functools.partial(_zeros_from, module)
    for module in model.modules():
        if module not in stubbed:
            module.to_empty(device="cpu", recurse=False)
            for x in (*module.parameters(recurse=False), *module.buffers(recurse=False)):
                x.detach().zero_()
    reason = ""
    for length in range(_MAX_RETURNED + 1):  # only its caller shows what a layer returns
        shapes: list[torch.Size] = []
        for layer in layers:
            layer.forward = functools.partial(_pass_on, length, shapes)
        try:
            return layout_of(model)
        except Exception as error:  # code that gets the wrong kind of result may raise anything
            reason = reason or one_line(error)
    raise InputError(
        f"{type(model).__name__} can't be split, even with proof=False: its forward pass fails "
        f"where a rank lacks its layers ({reason})"
    )


def _zeros_from(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
    args, kwargs = tree_map_only(torch.Tensor, lambda x: x.to("meta"), (args, kwargs))
    out = type(module).forward(module, *args, **kwargs)
    return tree_map_only(torch.Tensor, lambda x: torch.zeros_like(x, device="cpu"), out)


def _pass_on(length: int, shapes: list[torch.Size], *args: Any, **kwargs: Any) -> Any:
    hidden = args[0] if args else kwargs["hidden_states"]
    shapes.append(hidden.shape)
    if hidden.shape != shapes[0]:
        raise ValueError("a layer's result was taken apart")
    return (hidden, *[None] * (length - 1)) if length else hidden

"""Give the large layers of an existing model to the workers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Unpack

import torch
from torch import nn

from thinwire._base.torch_internals import HOOK_TABLES
from thinwire.coded._check import FirstBatchCheck, do_nothing
from thinwire.coded._weights import CodeOptions
from thinwire.coded.int8 import CodedInt8Linear
from thinwire.coded.layer import AbstractCodedLayer, CodedConv1D, CodedConv2d, CodedLinear, Update
from thinwire.coded.master import Master
from thinwire.coded.table import MIN_BLOCK
from thinwire.errors import InputError

LARGE = 2**16
"""Weights from which on a layer is coded, by default."""


def code_layers(
    model: nn.Module,
    master: Master,
    *,
    k: int,
    smallest: int = LARGE,
    update: Update = "workers",
    check: bool = True,
    **options: Unpack[CodeOptions],
) -> list[str]:
    """Replace every large linear layer and `nn.Conv2d` by a coded layer with the same weights.

    Linear layers are `nn.Linear` and transformers' `Conv1D`. Frozen weights stay frozen. These stay
    with the master: layers with fewer than 16 inputs or outputs, convolutions in groups or padded
    with other than zeros, and layers that share their weights, as a language model's output layer
    does with its embedding. The master announces the latter.

    The model's first call with gradients raises an `InputError` unless the coded layers give the
    outputs and gradients of plain ones on that batch.

    Args:
        model: to be changed. Call it before the optimizer is made.
        master: whose workers get the layers.
        k: answers that suffice.
        smallest: number of weights from which on a layer is large.
        update: see `CodedLinear`.
        check: whether to check the first batch. That takes two more passes, on two copies of the
            model in the master's memory.
        options: see `CodedLinear`.

    Returns:
        The names of the layers that were replaced.

    Raises:
        InputError: no layer is large enough and has weights of its own, or a code is not sound.
    """
    found = wide_layers(model, smallest, master.announce)
    with torch.random.fork_rng(devices=[]):
        made = {name: _coded(each, master, update, k=k, **options) for name, each in found.items()}
    if check:
        FirstBatchCheck(model, master, made.values())
    return _replace(model, made)


def wide_layers(
    model: nn.Module, smallest: int, announce: Callable[[str], object]
) -> dict[str, Any]:
    """By name, the layers that `code_layers` codes. Raises an `InputError` if there are none."""
    found = _large(model, (nn.Linear, nn.Conv2d), smallest)
    # A layer in two places is listed twice, and so is a weight that two layers share.
    uses = Counter(id(weight) for _, weight in model.named_parameters(remove_duplicate=False))
    tied = [name for name, layer in found.items() if uses[id(layer.weight)] > 1]
    if len(tied) == len(found):
        raise InputError(
            f"layer {tied[0]!r} shares its weights with another, so it can't be coded, and no "
            f"layer with weights of its own has {smallest} or more. Give another smallest="
        )
    for name in tied:
        del found[name]
        announce(f"{name} shares its weights with another layer and stays with the master")
    return found


def code_layers_int8(
    model: nn.Module,
    master: Master,
    *,
    k: int,
    smallest: int = LARGE,
    **options: Unpack[CodeOptions],
) -> list[str]:
    """As `code_layers`, for inference: every large linear layer becomes a `CodedInt8Linear`."""
    found = _large(model, (nn.Linear,), smallest)
    made = {
        name: CodedInt8Linear(master, _as_linear(layer), k=k, **options)
        for name, layer in found.items()
    }
    return _replace(model, made)


def _large(model: nn.Module, kinds: tuple[type, ...], smallest: int) -> dict[str, Any]:
    layers: dict[str, Any] = {
        name: layer
        for name, layer in model.named_modules(remove_duplicate=False)
        if name and (type(layer) in kinds or _is_conv1d(layer)) and _is_ordinary(layer)
    }
    largest = max((layer.weight.numel() for layer in layers.values()), default=0)
    if largest < smallest:
        names = " or ".join(f"nn.{kind.__name__}" for kind in kinds)
        raise InputError(
            f"no {names} of {smallest} weights or more inside the model; the largest has "
            f"{largest}. Give another smallest="
        )
    return {name: layer for name, layer in layers.items() if layer.weight.numel() >= smallest}


def _is_conv1d(layer: nn.Module) -> bool:
    """It goes by the name, since importing transformers takes seconds."""
    kind = type(layer)
    return kind.__name__ == "Conv1D" and kind.__module__.startswith("transformers.")


def _as_linear(layer: Any) -> nn.Linear:
    if not _is_conv1d(layer):
        return layer
    linear = nn.Linear(*layer.weight.shape, device="meta")
    linear.weight, linear.bias = nn.Parameter(layer.weight.detach().T.contiguous()), layer.bias
    return linear


def _is_ordinary(layer: nn.Module) -> bool:
    if isinstance(layer, nn.Conv2d) and (layer.groups > 1 or layer.padding_mode != "zeros"):
        return False
    if "forward" in vars(layer):  # a coded layer would not compute what that one does
        return False
    weight = layer.weight  # no parameter where a hook computes it, as pruning does
    return isinstance(weight, nn.Parameter) and min(weight.shape[:2]) >= 2 * MIN_BLOCK


def _coded(layer: Any, master: Master, update: Update, **options: Any) -> AbstractCodedLayer:
    weight = layer.weight
    options |= {"dtype": weight.dtype, "update": update if weight.requires_grad else "master"}
    if _is_conv1d(layer):
        del options["dtype"]
        return CodedConv1D(master, layer, **options).train(layer.training)
    if isinstance(layer, nn.Linear):
        coded = CodedLinear(master, layer.in_features, layer.out_features, **options)
    else:
        geometry = layer.kernel_size, layer.stride, layer.padding, layer.dilation
        coded = CodedConv2d(master, layer.in_channels, layer.out_channels, *geometry, **options)
    coded.bias = layer.bias
    if options["update"] == "master":
        coded.weight = weight
    coded.load_weight(weight)
    return coded.train(layer.training)


def _replace(model: nn.Module, layers: Mapping[str, nn.Module]) -> list[str]:
    for name, layer in layers.items():
        _share_hooks(model.get_submodule(name), layer)
        parent, _, last = name.rpartition(".")
        setattr(model.get_submodule(parent), last, layer)
    # In evaluation torch's Transformers read their layers' weights for a fused kernel, and don't
    # call the layers. A hook turns that off.
    for module in model.modules():
        if isinstance(module, nn.TransformerEncoderLayer):
            module.register_forward_pre_hook(do_nothing)
        elif isinstance(module, nn.TransformerEncoder):
            module.use_nested_tensor = False
    return list(layers)


def _share_hooks(plain: nn.Module, coded: nn.Module) -> None:
    """The hooks around the plain layer's passes run for the coded one, and their handles work."""
    names = [name for name in HOOK_TABLES if "state_dict" not in name] + ["_is_full_backward_hook"]
    vars(coded).update({name: value for name, value in vars(plain).items() if name in names})


_do_nothing = do_nothing
"""The name by which pickled models of version 0.4.0 and earlier refer to that hook."""

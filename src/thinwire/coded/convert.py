"""Give the large layers of an existing model to the workers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Unpack

import torch
from torch import nn

from thinwire.coded._weights import CodeOptions
from thinwire.coded.int8 import CodedInt8Linear
from thinwire.coded.layer import CodedConv2d, CodedLinear, Update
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
    **options: Unpack[CodeOptions],
) -> list[str]:
    """Replace every large `nn.Linear` and `nn.Conv2d` by a coded layer with the same weights.

    Frozen weights stay frozen. These stay with the master: layers with fewer than 16 inputs or
    outputs, and convolutions in groups or padded with other than zeros.

    Args:
        model: to be changed. Call it before the optimizer is made.
        master: whose workers get the layers.
        k: answers that suffice.
        smallest: number of weights from which on a layer is large.
        update: of `CodedLinear`.
        options: likewise.

    Returns:
        The names of the layers that were replaced.

    Raises:
        InputError: none is large enough, two places share one layer, or a code is not sound.
    """
    found = _large(model, (nn.Linear, nn.Conv2d), smallest)
    # A layer in two places is listed twice, and so is a weight that two layers share.
    weights = [id(weight) for _, weight in model.named_parameters(remove_duplicate=False)]
    for name, layer in found.items():
        if weights.count(id(layer.weight)) > 1:
            raise InputError(f"layer {name!r} shares its weights with another: it can't be coded")
    with torch.random.fork_rng(devices=[]):
        made = {name: _coded(each, master, update, k=k, **options) for name, each in found.items()}
    return _replace(model, made)


def code_layers_int8(
    model: nn.Module,
    master: Master,
    *,
    k: int,
    smallest: int = LARGE,
    **options: Unpack[CodeOptions],
) -> list[str]:
    """As `code_layers`, for inference: every large `nn.Linear` becomes a `CodedInt8Linear`."""
    found = _large(model, (nn.Linear,), smallest)
    made = {name: CodedInt8Linear(master, each, k=k, **options) for name, each in found.items()}
    return _replace(model, made)


def _large(model: nn.Module, kinds: tuple[type, ...], smallest: int) -> dict[str, Any]:
    layers: dict[str, Any] = {
        name: layer
        for name, layer in model.named_modules(remove_duplicate=False)
        if name and type(layer) in kinds and _is_ordinary(layer)
    }
    largest = max((layer.weight.numel() for layer in layers.values()), default=0)
    if largest < smallest:
        names = " or ".join(f"nn.{kind.__name__}" for kind in kinds)
        raise InputError(
            f"no {names} of {smallest} weights or more inside the model; the largest has "
            f"{largest}. Give another smallest="
        )
    return {name: layer for name, layer in layers.items() if layer.weight.numel() >= smallest}


def _is_ordinary(layer: nn.Module) -> bool:
    if isinstance(layer, nn.Conv2d) and (layer.groups > 1 or layer.padding_mode != "zeros"):
        return False
    weight = layer.weight  # no parameter where a hook computes it, as pruning does
    return isinstance(weight, nn.Parameter) and min(weight.shape[:2]) >= 2 * MIN_BLOCK


def _coded(layer: Any, master: Master, update: Update, **options: Any) -> nn.Module:
    weight = layer.weight
    options |= {"dtype": weight.dtype, "update": update if weight.requires_grad else "master"}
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
        parent, _, last = name.rpartition(".")
        setattr(model.get_submodule(parent), last, layer)
    # In evaluation torch's Transformers read their layers' weights for a fused kernel, and don't
    # call the layers. A hook turns that off.
    for module in model.modules():
        if isinstance(module, nn.TransformerEncoderLayer):
            module.register_forward_pre_hook(_do_nothing)
        elif isinstance(module, nn.TransformerEncoder):
            module.use_nested_tensor = False
    return list(layers)


def _do_nothing(*_: object) -> None:
    """Unlike a lambda, it can be pickled."""

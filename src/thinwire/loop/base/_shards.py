"""`LocalShards`: what a rank holds of a model that FSDP has sharded, as a plain model.

A method needs plain parameters, and the script needs its DTensors. So each DTensor gets a plain
parameter on the same memory. A method trains those, while the script calls its own model and steps
its own optimizer:

    the script:  model ────────► DTensor ────► shard ◄──── plain parameter ◄──── LocalShards
                 optimizer ─────────┘                              ▲
    a method:    `optimized(optimizer)` ───────────────────────────┘

The shards stay where FSDP has put them, since a script may have kept a state dict of them. The
older FSDP's parameters are no DTensors. They get plain ones too, since it moves them in each pass.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import local_shard, own_parameters
from thinwire.loop.observer._model_hooks import StandIn

_plain: weakref.WeakValueDictionary[int, nn.Parameter] = weakref.WeakValueDictionary()
"""By the `id` of a DTensor, the parameter that stands for it and keeps it alive."""


def plain_parameter(param: nn.Parameter) -> nn.Parameter:
    """The parameter that a method trains for this one of a script: itself, unless it is sharded."""
    return _plain.get(id(param), param) if _plain else param


class LocalShards(StandIn):
    """Has a plain parameter for each sharded one of a model, under the same name.

    Args:
        original: the script's model, whose parameters are sharded now.
        replicas: the ranks that hold the same shards, one on each host.
        host_ranks: the ranks of this host, in the order of their shards.
        divisor: by which FSDP divides the sum of a host's gradients.

    Attributes:
        pairs: each DTensor with its plain parameter.
    """

    def __init__(
        self,
        original: nn.Module,
        replicas: Sequence[int],
        host_ranks: Sequence[int],
        divisor: float,
    ):
        super().__init__(original)
        self.replicas = tuple(replicas)
        self.host_ranks = tuple(host_ranks)
        self.num_shards = len(host_ranks)
        self.divisor = divisor
        self.pairs: list[tuple[Any, nn.Parameter]] = []
        for param in original.parameters():
            shard = local_shard(param).detach()
            if type(shard) is torch.Tensor:  # a quantized weight is frozen, and has no plain form
                plain = nn.Parameter(shard, param.requires_grad)
                plain.grad_dtype = None  # FSDP may accumulate in its lower precision
                vars(plain)["sharded"] = param
                _plain[id(param)] = plain
                self.pairs.append((param, plain))
        _copy_tree(original, self)

    def follow(self) -> None:
        """Follow what the script has moved, frozen or unfrozen."""
        for param, plain in self.pairs:
            shard = local_shard(param)
            is_cast_for_pass = shard is param and shard.dtype != plain.dtype
            if plain.data_ptr() != shard.data_ptr() and not is_cast_for_pass:
                plain.data = shard.detach()
            if plain.requires_grad != param.requires_grad:
                plain.requires_grad_(param.requires_grad)


class _Embedding(nn.Embedding):
    """Only holds a weight. The method's settings depend on how many weights are looked up."""

    def __init__(self) -> None:
        nn.Module.__init__(self)
        self.sparse = False


def _copy_tree(source: nn.Module, target: nn.Module) -> None:
    for name, param in own_parameters(source).items():
        if (plain := _plain.get(id(param))) is not None:
            target.register_parameter(name, plain)
    for name, child in source.named_children():
        copy = _Embedding() if isinstance(child, nn.Embedding) else nn.Module()
        _copy_tree(child, copy)
        # Not by `add_module`, which refuses a name that the stand-in itself has.
        vars(target)["_modules"][name] = copy

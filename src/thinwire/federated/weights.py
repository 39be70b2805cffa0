"""Which tensors of a model travel, which stay on a client, and which never change.

Shape suffixes: P the parameters that travel.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence

import torch
from torch import nn

from thinwire._base.torch_internals import NormBase
from thinwire.errors import InputError
from thinwire.methods.averaging import Tensors, pack, unpack

_NORMS = (NormBase, nn.GroupNorm, nn.LayerNorm)


class Weights:
    """A model's state as vectors in main memory.

    Args:
        model: is put into training mode.
        share: see `Settings`.

    Attributes:
        params: the trainable parameters that travel.
        local: parameters and buffers that each client keeps for itself.
        layout: the role and shape of every entry by name, with a checksum for frozen ones.
        digest: of the layout.
    """

    def __init__(self, model: nn.Module, share: str):
        self.model = model
        self._frozen_norms = [
            m
            for m in model.modules()
            if isinstance(m, NormBase) and m.affine and not m.weight.requires_grad
        ]
        self.train()
        roles: dict[str, list[torch.Tensor]] = {"trained": [], "local": []}
        self.layout: dict[str, str] = {}
        saved = model.state_dict()
        entries = dict(model.named_parameters())
        entries |= {name: x for name, x in model.named_buffers() if name in saved}
        self._buffer_names: list[str] = []
        for name, x in sorted(entries.items()):
            role = _role(model.get_submodule(name.rpartition(".")[0]), x, share)
            self.layout[name] = f"{role}, shape {list(x.shape)}"
            if role == "frozen":
                self.layout[name] += f", checksum {checksum(x):08x}"
            elif role == "buffer":
                self._buffer_names.append(name)
            else:
                roles[role].append(x)
        self.params, self.local = roles["trained"], roles["local"]
        self.digest = zlib.crc32(repr(self.layout).encode())
        if share == "no-norm" and not self.local:
            raise InputError("share = 'no-norm' (FedBN): this model trains no normalisation layer")
        if not self.params and not self._buffer_names:
            raise InputError("the model has nothing to share: no parameter requires a gradient")
        self.device = (self.params or self.buffers)[0].device

    @property
    def buffers(self) -> list[torch.Tensor]:
        """Those that travel; looked up each time, since a forward pass may assign new ones."""
        return [self.model.get_buffer(name) for name in self._buffer_names]

    def train(self) -> None:
        """Enter training mode, except for frozen normalisation layers."""
        self.model.train()
        for norm in self._frozen_norms:
            norm.eval()

    def read(self) -> tuple[torch.Tensor, Tensors]:
        """Copies of the parameters (P,) and of the buffers."""
        params_P = pack(self.params)[0].cpu() if self.params else torch.zeros(0)
        return params_P, tuple(x.cpu() for x in pack(self.buffers))

    def write(self, params_P: torch.Tensor, buffers: Sequence[torch.Tensor]) -> None:
        """The inverse of `read`."""
        unpack([params_P] if self.params else [], self.params)
        unpack(buffers, self.buffers)

    def difference(self, theirs: Mapping[str, str], where: str = "on the client") -> str:
        """The first entry in which another layout differs from this one."""
        for name in {**self.layout, **theirs}:
            here, there = (each.get(name, "missing") for each in (self.layout, theirs))
            if here != there:
                return f"{name} is ({there}) {where} and ({here}) on the server"
        return "its digest differs"


def _role(owner: nn.Module, x: torch.Tensor, share: str) -> str:
    is_parameter = isinstance(x, nn.Parameter)
    # A buffer that holds infinities is a mask; it has no mean.
    if not (x.requires_grad if is_parameter else owner.training and not x.isinf().any()):
        return "frozen"
    if share == "no-norm" and isinstance(owner, _NORMS):
        return "local"
    return "trained" if is_parameter else "buffer"


def checksum(x: torch.Tensor) -> int:
    """CRC-32 of a tensor's bytes."""
    return zlib.crc32(x.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data)


def diverged(*vectors: torch.Tensor) -> bool:
    """Whether a value is NaN, infinite, or so large that an optimizer can't square it."""
    return not all(x.dot(x).isfinite() for x in vectors if x.is_floating_point())

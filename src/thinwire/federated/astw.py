"""ASTW in federated rounds: deep layers go up in some rounds only, and old uploads still count.

`thinwire.methods.astw` has the same rule between ranks. Shape suffixes: P the parameters that
travel.
"""

from __future__ import annotations

import math
from typing import TypeAlias

import torch

from thinwire.errors import InputError
from thinwire.federated.settings import Settings
from thinwire.federated.weights import Weights
from thinwire.methods.averaging import Mean

Part: TypeAlias = slice | torch.Tensor
"""An index into the parameters that travel."""

_Upload: TypeAlias = tuple[int, int, torch.Tensor]
"""Its round, the client's number of samples, and the values."""


class Layers:
    """Which parameters go up in a round. Without ASTW, all do.

    Attributes:
        shallow_P: True for the parameters that every round uploads; None without ASTW.
    """

    def __init__(self, weights: Weights, settings: Settings):
        self._settings, self.shallow_P = settings, None
        self._size = sum(p.numel() for p in weights.params)
        if not settings.astw:
            return
        # `weights.params` are sorted by name, and the modules are in the order of their definition.
        travel = {id(p) for p in weights.params}
        owned = ({id(p) for p in m.parameters(False)} & travel for m in weights.model.modules())
        layers = [own for own in owned if own]
        first = set[int]().union(*layers[: math.ceil(settings.astw_shallow * len(layers))])
        if not layers or (len(layers) == 1 and not settings.per_round):
            raise InputError(
                "astw would be FedAvg here: the model trains no deep layers, and all clients take "
                "part in every round. Train more layers (--no-frozen), or give --per-round"
            )
        self.shallow_P = torch.cat(
            [torch.full((p.numel(),), id(p) in first) for p in weights.params]
        )

    def uploaded(self, number: int) -> Part:
        """The parameters that go up in a round, counted from 1."""
        s = self._settings
        deep = (number - 1) % s.astw_loop < s.astw_deep
        return slice(None) if deep or self.shallow_P is None else self.shallow_P

    def size(self, number: int) -> int:
        """How many parameters go up in a round."""
        part = self.uploaded(number)
        return self._size if isinstance(part, slice) else int(part.sum())


class LastUploads:
    """Each client's last shallow and last deep layers, and their temporally weighted mean.

    Attributes:
        state: the uploads by client, shallow ones first; for checkpoints.
    """

    def __init__(self, shallow_P: torch.Tensor, fade: float):
        self._parts, self._fade = (shallow_P, ~shallow_P), fade
        self.state: list[dict[str, _Upload]] = [{}, {}]

    def keep(self, name: str, number: int, samples: int, values: torch.Tensor) -> None:
        """Take a client's upload of all parameters, or of the shallow ones."""
        whole = len(values) == len(self._parts[0])
        pieces = [values[part] for part in self._parts] if whole else [values]
        for kept, piece in zip(self.state, pieces, strict=False):
            kept[name] = number, samples, piece

    def mean(self, params_P: torch.Tensor) -> torch.Tensor:
        """The new parameters. Layers that nobody has uploaded keep their values in `params_P`."""
        mean_P = params_P.clone()
        for part, kept in zip(self._parts, self.state, strict=True):
            mean, newest = Mean(), max((number for number, _, _ in kept.values()), default=0)
            for name in sorted(kept):
                number, samples, values = kept[name]
                mean.add([values], samples * self._fade ** (number - newest))
            if kept:
                mean_P[part] = mean.result()[0]
        return mean_P

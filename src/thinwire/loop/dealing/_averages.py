"""Notices a moving average of the weights, which a slow rank would update too seldom."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import version
from thinwire.loop.core._loop import Loop
from thinwire.loop.dealing._surroundings import Surroundings

_SAMPLE = 256

_ALIKE = 0.9
"""The cosine from which a tensor is taken for a copy of a weight."""


class Averages:
    """Looks for tensors of the script that resemble one trained weight, whatever made them.

    Args:
        loop: has yet to take its first step.
    """

    def __init__(self, loop: Loop):
        self._loop = loop
        self._before = {id(x): self._mark(x) for _, x in self._shaped_alike(Surroundings())}

    def holder(self, around: Surroundings) -> str:
        """The script's variable that leads to a copy which follows the steps; "" if none does."""
        weight = _sample(self._weight)
        inside = set(map(id, self._loop.model.parameters()))
        for root, x in self._shaped_alike(around):
            # A second model may be updated only now and then. A loaded checkpoint is no model.
            is_model = isinstance(x, nn.Parameter) and id(x) not in inside
            follows = is_model or self._before.get(id(x)) != self._mark(x)
            if follows and torch.cosine_similarity(_sample(x), weight, dim=0) > _ALIKE:
                return root
        return ""

    @property
    def _weight(self) -> torch.Tensor:
        params = self._loop.flat.params
        return next((x for x in params if x.dim() > 1 and x.numel() > 8), params[0])

    def _shaped_alike(self, around: Surroundings) -> Iterator[tuple[str, torch.Tensor]]:
        shape, trained = self._weight.shape, {x.data_ptr() for x in self._loop.flat.params}
        for root, _, x in around.objects:
            if type(x) in (torch.Tensor, nn.Parameter) and x.layout is torch.strided:
                is_dense = x.is_floating_point() and not (x.is_meta or x.is_nested)
                if is_dense and x.shape == shape and x.data_ptr() not in trained:
                    yield root, x

    @staticmethod
    def _mark(x: torch.Tensor) -> tuple[Any, ...]:
        """A change by way of `.data` leaves the version, and a tiny one may leave the values."""
        return 0 if x.is_inference() else version(x), _sample(x).tolist()


def _sample(x: torch.Tensor) -> torch.Tensor:
    return x.detach().reshape(-1)[:: max(1, x.numel() // _SAMPLE)].float().cpu()

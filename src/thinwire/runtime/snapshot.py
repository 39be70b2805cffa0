"""One rank's training state between two steps: what checkpoints and roll calls keep."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch

from thinwire.worker.trainee import OverRanks


@dataclass(kw_only=True)
class MethodState:
    """All that a method's program needs to restart.

    Args:
        steps: done.
        state: the tensors of `Worker.remember`, by name.
        ranks: how each of them is merged when the ranks change.
        rng: state of this rank's generator.
        shared_rng: state of the generator that is equal on all ranks.
    """

    steps: int
    state: Mapping[str, torch.Tensor]
    ranks: Mapping[str, OverRanks | None]
    rng: torch.Tensor
    shared_rng: torch.Tensor

    def only(self, *kinds: OverRanks) -> dict[str, torch.Tensor]:
        """The tensors with one of these merge rules."""
        return {name: x for name, x in self.state.items() if self.ranks.get(name) in kinds}


@dataclass(kw_only=True)
class Snapshot:
    """A runner's state, without frozen weights.

    Args:
        params: the trained parameters, as the flat vector or as entries of the model's state dict.
        optimizers: their state dicts.
        own: what else the body keeps on this rank.
        method: the method's state.
    """

    params: torch.Tensor | Mapping[str, Any]
    optimizers: list[dict[str, Any]]
    own: dict[str, Any]
    method: MethodState

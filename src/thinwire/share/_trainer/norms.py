"""Batch norm's running statistics after a shared step, as if one PC had taken its micro-batches.

A pass turns a running statistic `s` into `decay * s + term`, and neither of the two depends on `s`.
So each host notes its statistics before and after each piece. The first host works out the terms,
and applies them in the order of the micro-batches.

Shapes: `S` counts the values of all running means and variances, and `L` the layers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from thinwire.share._script.following import flat_statistics, set_statistics
from thinwire.share._script.state import State
from thinwire.share._script.trees import assign, plain_data


def read_norms(state: State) -> torch.Tensor:
    """The running statistics and then each layer's count of batches, as one new vector."""
    statistics_S = flat_statistics(state)
    if not (layers := _layers_of(state)):
        return statistics_S
    counts_L = torch.stack([_count_of(layer).to(state.device) for layer in layers])
    return torch.cat([statistics_S, counts_L.float()])


def update_in_turn(
    state: State, start: torch.Tensor, batches: Sequence[Sequence[tuple[float, torch.Tensor]]]
) -> None:
    """Set the statistics and the counts. A split micro-batch counts as the mean of its pieces.

    Args:
        state: The first host's model.
        start: Its `read_norms` before these micro-batches.
        batches: For each piece of each micro-batch, its share of the samples, and its host's
            `read_norms` before and after it as two rows.
    """
    if not (layers := _layers_of(state)):
        return
    sizes_L = torch.tensor([2 * len(layer.running_mean) for layer in layers], device="cpu")
    momenta = [torch.nan if layer.momentum is None else layer.momentum for layer in layers]
    momentum_S = torch.tensor(momenta, dtype=torch.float64, device="cpu").repeat_interleave(sizes_L)

    def unpack(vector: torch.Tensor) -> torch.Tensor:
        values_S, counts_L = vector.double().split([len(momentum_S), len(layers)])
        return torch.stack([values_S, counts_L.repeat_interleave(sizes_L)])

    present = unpack(start.cpu())
    for pieces in batches:
        updated = [
            share * _updated(momentum_S, present, *map(unpack, readings.cpu()))
            for share, readings in pieces
        ]
        present = torch.stack(updated).sum(0)
    values_S, counts_S = present
    set_statistics(state, values_S.float().to(state.device))
    counts_L = counts_S[sizes_L.cumsum(0) - 1].round().long().to(state.device)
    assign([plain_data(_count_of(layer)) for layer in layers], counts_L.unbind(), add=False)


def _updated(
    momentum_S: torch.Tensor, present: torch.Tensor, before: torch.Tensor, after: torch.Tensor
) -> torch.Tensor:
    """Do to `present` what a pass has done to `before`. Each has a row of values and of counts."""
    num_calls_S = after[1] - before[1]
    counts_S = present[1] + num_calls_S
    # A subclass with a `forward` of its own may not count.
    decay_S = (1 - momentum_S) ** num_calls_S.maximum((after[0] != before[0]).double())
    moving_S = after[0] + decay_S * (present[0] - before[0])
    # Without a momentum, a statistic is the mean over all batches so far.
    total_S = present.prod(0) + after.prod(0) - before.prod(0)
    mean_S = torch.where(counts_S > 0, total_S / counts_S, present[0])
    return torch.stack([torch.where(momentum_S.isnan(), mean_S, moving_S), counts_S])


def _layers_of(state: State) -> list[Any]:
    return [norm for norm in state.norms if norm.running_mean is not None]


def _count_of(layer: Any) -> torch.Tensor:
    count = layer.num_batches_tracked
    return layer.running_mean.new_zeros((), dtype=torch.long) if count is None else count

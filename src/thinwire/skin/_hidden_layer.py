"""A classifier with one hidden layer. It needs each image's features, so sums can't fit it.

Shapes: N images, D features, H hidden units, C classes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

EPOCHS = 16
BATCH = 256
_UNITS = 128
_RATE = 3e-3
_DROPOUT = 0.3
_WEIGHT_DECAY = 0.05
_MIN_BATCHES = 8  # in an epoch, so that a small set gets enough steps


class Scaling(NamedTuple):
    """Standardizes the features' square roots, which are far less skewed than the features."""

    mean: Tensor
    deviation: Tensor

    @staticmethod
    def of(x_ND: Tensor) -> Scaling:
        roots = _roots(x_ND)
        return Scaling(roots.mean(0), roots.std(0) + 1e-3)

    def __call__(self, x_ND: Tensor) -> Tensor:
        return _roots(x_ND).sub_(self.mean).div_(self.deviation)


def _roots(x_ND: Tensor) -> Tensor:
    return x_ND.abs().sqrt_().copysign_(x_ND)


class Network(NamedTuple):
    """Maps scaled features to logits with equal priors. `inner` is H × D, and `outer` C × H."""

    inner: Tensor
    inner_bias: Tensor
    outer: Tensor
    outer_bias: Tensor

    def __call__(self, x_ND: Tensor, dropout_NH: Tensor | float = 1.0) -> Tensor:
        hidden_NH = F.linear(x_ND, self.inner, self.inner_bias).relu()
        return F.linear(hidden_NH * dropout_NH, self.outer, self.outer_bias)


def mean_network(networks: Sequence[Network], scale: float) -> Network:
    """One wider network, whose logits are `scale` times the mean of theirs."""
    inner, inner_bias, outer, outer_bias = zip(*networks, strict=True)
    return Network(
        torch.cat(inner),
        torch.cat(inner_bias),
        scale * torch.cat(outer, 1) / len(networks),
        scale * torch.stack(outer_bias).mean(0),
    )


@torch.enable_grad()
def train_network(
    x_ND: Tensor, labels: Tensor, num_classes: int, rng: torch.Generator, epochs: int = EPOCHS
) -> Network:
    """Train on scaled features by AdamW, with warm-up and linear decay."""

    def layer(outputs: int, inputs: int) -> tuple[Tensor, Tensor]:
        weight = torch.empty(outputs, inputs).uniform_(-1, 1, generator=rng) / inputs**0.5
        return weight.requires_grad_(), torch.zeros(outputs, requires_grad=True)

    network = Network(*layer(_UNITS, x_ND.shape[1]), *layer(num_classes, _UNITS))
    optimizer = torch.optim.AdamW(network, weight_decay=_WEIGHT_DECAY, fused=True)
    # Logit adjustment (Menon et al., 2021): the network itself learns no class's frequency.
    prior_C = labels.bincount(minlength=num_classes).clamp(min=1).log()
    size = min(BATCH, max(1, len(labels) // _MIN_BATCHES))
    orders = [torch.randperm(len(labels), generator=rng) for _ in range(epochs)]
    batches = torch.cat(orders).split(size)
    for step, batch in enumerate(batches):
        share = min(10 * (step + 1), len(batches) - step) / len(batches)
        optimizer.param_groups[0]["lr"] = _RATE * share
        kept_NH = torch.rand(len(batch), _UNITS, generator=rng) > _DROPOUT
        logits_NC = network(x_ND.index_select(0, batch), kept_NH / (1 - _DROPOUT))
        optimizer.zero_grad()
        F.cross_entropy(logits_NC + prior_C, labels[batch]).backward()
        optimizer.step()
    return Network(*(tensor.detach() for tensor in network))

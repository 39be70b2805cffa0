"""Whether a frozen weight differs from a joiner's copy only by rounding.

A tool that adds its adapter to the frozen weights for sampling, and subtracts it afterwards, leaves
other last bits in gigabytes of weights. No host has both versions, so they compare small sketches.

Size alone can't tell this from a merge that lasts: in bfloat16, a hundred round trips move a weight
farther than a small merge does. But rounding moves a small value less than a large one, has no
direction, and is spread over the whole tensor. A change that lacks one of these traits travels.
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

from thinwire.share._script.marks import SMALL
from thinwire.share._script.trees import plain_data

_GROUP = 1 << 12
"""Values that have one sum in a sketch."""

_CHUNK = 1 << 22
"""Values that are converted to float32 at a time, which takes 16 MB of a GPU."""

_NUM_VALUES = 1 << 11

_MAX_STEPS = 2.0
"""The most that a weight may differ, as a root mean square, in rounding steps of its type."""

_SUM_ERROR = 16 * torch.finfo(torch.float32).eps
"""What the sums can't resolve, since two devices add in different orders."""

_MAX_OF_SMALL = 0.75
"""How far the values near zero may have moved, as a part of how far the large ones have.

A lasting merge gives about 1. A round trip stays below, unless the adapter outgrows the weight.
"""


@dataclass(frozen=True)
class WeightSketch:
    """About a thousandth of a large weight, in float32 and in main memory.

    Attributes:
        values: Some of its values, always from the same places.
        sums: For each group of values, their sum with random signs.
        norms: Each group's Euclidean norm.
    """

    values: torch.Tensor
    sums: torch.Tensor
    norms: torch.Tensor

    @staticmethod
    def unpack(vector: torch.Tensor) -> WeightSketch:
        """From what `sketch_of` has returned."""
        sums, norms = vector[_NUM_VALUES:].view(-1, 2).T
        return WeightSketch(vector[:_NUM_VALUES], sums, norms)


def may_be_merged_into(value: object) -> bool:
    """Whether it is a large, frozen matrix or kernel that isn't quantised."""
    if type(value) is not nn.Parameter or value.layout != torch.strided:
        return False
    is_float = value.dtype in (torch.float32, torch.float16, torch.bfloat16)
    return is_float and value.ndim > 1 and value.numel() > SMALL


def sketch_length(tensor: torch.Tensor) -> int:
    """The length of its `sketch_of`."""
    return _NUM_VALUES + 2 * math.ceil(tensor.numel() / _GROUP)


def sketch_of(tensor: torch.Tensor) -> torch.Tensor:
    """A `WeightSketch` as one vector. It is computed where the tensor lies. Blocks."""
    flat = plain_data(tensor).reshape(-1)
    signs, fractions = _random_pattern()
    signs = signs.to(flat.device)
    parts = [flat[(fractions * len(flat)).long().to(flat.device)].float()]
    for chunk in flat.split(_CHUNK):
        groups = F.pad(chunk.float(), (0, -len(chunk) % _GROUP)).view(-1, _GROUP)
        # No matrix product, which autocast or TF32 would round.
        parts.append(torch.stack([(groups * signs).sum(1), groups.norm(dim=1)], 1).view(-1))
    return torch.cat(parts).cpu()


def is_rounding(before: WeightSketch, after: WeightSketch, dtype: torch.dtype) -> bool:
    """Whether rounding in this type explains the difference. With a NaN, it doesn't."""
    step = torch.finfo(dtype).eps
    # A group of zeros also gets the rounding error of the adapter's product.
    norms = after.norms.maximum(after.norms.median())
    errors = (after.sums - before.sums).abs() / norms
    if not _rms(errors) <= max(_MAX_STEPS * step, _SUM_ERROR):
        return False
    # Few groups, such as a new token's, may not stand out by more than a large value's last bit.
    usual = errors.kthvalue(math.ceil(0.75 * len(errors))).values
    if not errors.max() <= 12 * usual + 8 * step / math.sqrt(_GROUP) + _SUM_ERROR:
        return False

    values = before.values
    moves = after.values - values
    size = _rms(values)
    negligible = size * max(step / 16, _SUM_ERROR / 2)
    order = values.abs().argsort()
    of_small = _rms(moves[order[: _NUM_VALUES // 8]])
    of_large = _rms(moves[order[_NUM_VALUES // 2 :]])
    growth = abs(float((moves * values).mean()))
    is_proportional = of_small <= max(negligible, _MAX_OF_SMALL * of_large)
    return is_proportional and growth <= size * max(negligible, _rms(moves) / 4)


def _rms(vector: torch.Tensor) -> float:
    return float(vector.square().mean().sqrt())


@functools.cache
def _random_pattern() -> tuple[torch.Tensor, torch.Tensor]:
    """A group's signs, and the places of the values as fractions of a tensor's length."""
    generator = np.random.RandomState(0)
    signs = 2 * generator.randint(2, size=_GROUP).astype(np.float32) - 1
    return torch.from_numpy(signs), torch.from_numpy(generator.random_sample(_NUM_VALUES))

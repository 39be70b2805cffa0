"""The largest entries of a vector as signs with a common size: the rule, and its torch form.

Signs are two bitmaps for each block, of the positive and of the negative entries. So no pass writes
an index or a value. `_numba_changes.py` follows the same rule, and gives the same bits on a CPU.

Shape suffixes: B blocks, G groups, S the sample, K its largest entries.
"""

from __future__ import annotations

import functools
import math
from typing import NamedTuple

import torch
import torch.nn.functional as F

from thinwire.compress.few_bits import BLOCK

OVERSHOOT = 1.5
"""The common size over the entries' mean size. An entry that is large mostly goes on growing, and
the next round takes back what was too much. At 1.75, transformers ended higher again."""

GROUP = 16 * BLOCK
"""Entries that get a size of their own if their mean exceeds the common one. Under SGD, a network's
first and last layers move ten times as far as the others, and the common size would never catch up
with them. In smaller groups, single outliers would each cost a size on the wire."""

SIGN_BYTES = 2 * BLOCK // 8
"""Of a block: the bitmap of its positive entries, and then that of its negative ones."""

TINY = torch.finfo(torch.float32).tiny
"""The least threshold. So a weight that hasn't moved is never sent."""

_HITS = 1024
"""A sample has at least so many entries above the threshold, so that their number is off by 3 %."""

_TOLERANCE = 0.1
"""The share of the wanted entries by which a sample may mislead."""

_SAFE_STRIDE = 11
"""A shorter stride could keep to one column of a convolution's kernel, which is 3 to 7 wide."""


class Sample(NamedTuple):
    """Every `stride`-th entry of a vector, of which the `num_top` largest give the threshold."""

    stride: int
    num_top: int

    @staticmethod
    def of(count: int, density: float, stride: int | None = None) -> Sample:
        """For a vector of this length. A stride of 1 selects exactly."""
        if stride is None:
            stride = _prime_up_to(int(density * count) // _HITS)
        return Sample(stride, max(int(density * -(-count // stride)), 1))

    def has_misled(self, num_hits: int, num_kept: int) -> bool:
        """Whether the whole vector has too many or too few entries above the sample's threshold,
        which `num_hits` entries of the sample have reached."""
        most = (1 + _TOLERANCE) * self.num_top
        least = num_hits - _TOLERANCE * self.num_top
        return self.stride > 1 and not least <= num_kept / self.stride <= most


@functools.cache
def _prime_up_to(limit: int) -> int:
    """An odd prime, or 1. Another stride would often keep to a few columns of a matrix."""
    for number in range(limit, 2, -1):
        if all(number % factor for factor in range(2, math.isqrt(number) + 1)):
            return number
    return 1


@functools.cache
def _shifts_on(device: torch.device) -> torch.Tensor:
    with torch.inference_mode(False):
        return torch.arange(8, dtype=torch.uint8, device=device)


def to_signs(x: torch.Tensor, density: float) -> tuple[torch.Tensor, torch.Tensor]:
    """The bitmaps and the size for each block of a vector, on its device and without a wait.

    >>> bits, sizes = to_signs(torch.tensor([3.0, -1.0, -5.0, 0.0]), 0.5)
    >>> total = torch.zeros(1, BLOCK)
    >>> add_signs(total, bits, sizes)
    >>> total[0, :4].tolist()
    [6.0, 0.0, -6.0, 0.0]
    """
    count = len(x)
    values = x.float()
    if count % BLOCK:
        values = F.pad(values, (0, -count % BLOCK))
    sizes = values.abs()
    sample = Sample.of(count, density)
    # A GPU can't be asked whether its sample has misled.
    if not x.is_cpu and sample.stride < _SAFE_STRIDE:
        sample = Sample.of(count, density, stride=1)
    limits, top_K = _limits(sizes, count, sample)
    is_kept = sizes.view(-1, 8) >= limits
    if x.is_cpu and sample.has_misled(int((top_K >= limits[0]).sum()), int(is_kept.sum())):
        limits, _ = _limits(sizes, count, Sample.of(count, density, stride=1))
        is_kept = sizes.view(-1, 8) >= limits
    # NaN and infinity survive a product with 0. A training that has diverged then does so on all
    # ranks, as it would with dense rounds.
    size_B = _sizes_of(sizes.view(-1, 8).mul_(is_kept).view(-1, BLOCK))
    values = values.view(-1, BLOCK // 8, 8)
    limits = limits.view(-1, BLOCK // 8, 1)
    is_set = torch.stack([values >= limits, values <= -limits], dim=1).view(torch.uint8)
    bits = is_set.bitwise_left_shift_(_shifts_on(x.device)).sum(dim=-1, dtype=torch.uint8)
    return bits.view(-1, SIGN_BYTES), size_B


def _sizes_of(kept: torch.Tensor) -> torch.Tensor:
    """For each block, from a row with the sizes of its kept entries and zeros."""
    sums_B = torch.stack(_sum_and_count(kept))
    num_blocks = GROUP // BLOCK
    total_G, count_G = F.pad(sums_B, (0, -len(kept) % num_blocks)).view(2, -1, num_blocks).sum(2)
    common = OVERSHOOT * (total_G.sum() / count_G.sum().clamp(min=1))
    mean_G = total_G / count_G.clamp(min=1)
    size_G = torch.where(mean_G > common, OVERSHOOT * mean_G, common).float()
    return size_G[:, None].expand(-1, num_blocks).flatten()[: len(kept)]


def _limits(sizes: torch.Tensor, count: int, sample: Sample) -> tuple[torch.Tensor, torch.Tensor]:
    """A column with the threshold for every eight entries, and the sample's largest sizes."""
    size_S = sizes[: count : sample.stride]
    top_K = size_S.topk(sample.num_top, sorted=False).values
    # Sending an entry that is less than half of the common size would enlarge its error. Most may
    # be zero or nearly so, as in frozen layers and in the unused rows of an embedding.
    total, num_nonzero = _sum_and_count(top_K)
    least = (OVERSHOOT / 2 * (total / num_nonzero.clamp(min=1))).float()
    limit = torch.maximum(top_K.amin(), least).clamp(min=TINY)
    # All sizes may be equal, as after Adam's first step. So the threshold rises to the next float
    # behind the last tie that is wanted.
    last = ((size_S == limit).cumsum(0) < (top_K == limit).sum()).sum()
    is_behind = torch.arange(0, len(sizes), 8, device=sizes.device) > last * sample.stride
    return (is_behind + limit.view(torch.int32)).view(torch.float32)[:, None], top_K


def _sum_and_count(sizes: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Of each row's entries that aren't zero. They are in float64 on a CPU, so that the order of
    the sum, which the kernels change, doesn't show."""
    if sizes.is_cpu:
        return sizes.sum(-1, dtype=torch.float64), sizes.count_nonzero(-1).double()
    return sizes.sum(-1), torch.linalg.vector_norm(sizes, 0, dim=-1)


def add_signs(
    total: torch.Tensor, bits: torch.Tensor, size_B: torch.Tensor, factor: int = 1
) -> None:
    """Add or, with a factor of -1, subtract what `to_signs` has coded. `total` has a row for each
    block. The products are exact, so a device that fuses them with the sum gives the same bits."""
    is_set = (bits[..., None] >> _shifts_on(bits.device)).bitwise_and_(1).view(-1, 2, BLOCK)
    total.addcmul_(is_set[:, 0], size_B[:, None], value=factor)
    total.addcmul_(is_set[:, 1], size_B[:, None], value=-factor)

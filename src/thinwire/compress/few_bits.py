"""Values in two or four bits, for outer gradients. Meta tensors give buffers of the right size.

Shape suffixes: K kept entries, L layers.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from types import ModuleType

import numpy as np
import torch
import torch.nn.functional as F

from thinwire.compress._native import has_round_kernels, round_kernels
from thinwire.compress.qsgd import pack_bits, unpack_bits

BLOCK = 256
"""Values of four bits that share a scale."""

_COMPILED_FROM = 1 << 17
"""Values from which compiled loops are used; they give the same bits."""

_MAGNITUDES = (0.0, *(2.0**power for power in range(-6, 1)))


def prepare_few_bits(x: torch.Tensor, least: int = _COMPILED_FROM) -> None:
    """Load the compiled kernels now if this vector has so many values, so that no step waits."""
    round_kernels(x, least)


def _e3m0_kernels(x: torch.Tensor) -> ModuleType | None:
    """Loading takes a second. From then on they code even short vectors ten times as fast."""
    return round_kernels(x, 1 if has_round_kernels() else _COMPILED_FROM)


@functools.cache
def _levels_on(device: torch.device) -> torch.Tensor:
    """The values of the 16 codes. They are kept, because a copy to a GPU waits for its queue."""
    levels = [*_MAGNITUDES, *(-magnitude for magnitude in _MAGNITUDES)]
    with torch.inference_mode(False):
        return torch.tensor(levels, dtype=torch.float32, device=device)


@functools.cache
def _bins_on(device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    """The bounds between the 16 values in ascending order, and the byte for each pair of bins. A
    value on a bound takes the smaller magnitude."""
    with torch.inference_mode(False):
        levels = torch.tensor(_MAGNITUDES, dtype=torch.float32, device="cpu")
        middles = torch.cat([levels[:1], (levels[1:] + levels[:-1]) / 2])
        bounds = torch.cat([(-middles.flip(0)).nextafter(-levels[-1]), middles[1:]])
        codes = torch.tensor([*range(15, 7, -1), *range(8)], dtype=torch.uint8, device="cpu")
        return bounds.to(device), (codes + 16 * codes[:, None]).flatten().to(device)


def to_e3m0(x: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Codes and scales of a vector, on its device: each value becomes the nearest of 0 and
    ±1, ±1/2 … ±1/64 times the largest magnitude of its block.

    >>> from_e3m0(*to_e3m0(torch.tensor([8.0, -3.9, 1.2, 0.01])), 4).tolist()
    [8.0, -4.0, 1.0, 0.0]
    """
    count, native = x.numel(), _e3m0_kernels(x)
    if native or x.is_meta or not count:
        codes = x.new_empty(-(-count // 2), dtype=torch.uint8)
        scales = x.new_empty(-(-count // BLOCK), dtype=torch.float32)
        if native:
            native.to_e3m0(x.numpy(), BLOCK, codes.numpy(), scales.numpy())
        return codes, scales
    values = F.pad(x.float(), (0, -count % BLOCK)) if count % BLOCK else x.float()
    values = values.reshape(-1, BLOCK)
    scales = torch.linalg.vector_norm(values, math.inf, dim=1)
    bounds, codes = _bins_on(x.device)
    shares = values / scales.clamp(min=torch.finfo(torch.float32).tiny)[:, None]
    bins = torch.bucketize(shares, bounds, out_int32=True).view(-1, 2)[: -(-count // 2)]
    del shares
    return codes.index_select(0, torch.add(bins[:, 0], bins[:, 1], alpha=16)), scales


def from_e3m0(codes: torch.Tensor, scales: torch.Tensor, count: int) -> torch.Tensor:
    """The `count` float32 values that `to_e3m0` has coded."""
    values = scales.new_empty(count)
    if codes.is_meta or not count:
        return values
    levels = _levels_on(scales.device)
    fit = len(codes) == -(-count // 2) and len(scales) == -(-count // BLOCK)
    if fit and (native := _e3m0_kernels(values)):
        native.from_e3m0(codes.numpy(), scales.numpy(), BLOCK, levels.numpy(), values.numpy())
        return values
    values = levels[unpack_bits(codes, 4, count).int()]
    return values.mul_(scales.repeat_interleave(BLOCK)[:count])


def to_two_bits(value_K: torch.Tensor, counts: Sequence[int]) -> tuple[torch.Tensor, torch.Tensor]:
    """Codes and tables by SparseLoCo's rule: a layer's values fall into four bins that are 1.5
    standard deviations wide, and a bin stands for the mean of its values, in bfloat16.

    Args:
        value_K: in main memory, layer after layer.
        counts: of each layer's values.

    >>> values = torch.tensor([-3.0, -5.0, 3.0, 5.0, 0.5])
    >>> from_two_bits(*to_two_bits(values, [4, 1]), [4, 1]).tolist()
    [0.0, -5.0, 0.0, 5.0, 0.5]
    """
    if value_K.is_meta:
        codes = value_K.new_empty(-(-len(value_K) // 4), dtype=torch.uint8)
        return codes, value_K.new_empty(4 * len(counts), dtype=torch.bfloat16)
    if len(value_K) == sum(counts) and (native := round_kernels(value_K, _COMPILED_FROM)):
        bin_K, means = torch.empty_like(value_K, dtype=torch.uint8), np.zeros((len(counts), 4))
        native.to_two_bits(value_K.numpy(), np.array(counts), bin_K.numpy(), means)
        return pack_bits(bin_K, 2), torch.from_numpy(means).flatten().bfloat16()
    layer_K, value_K = torch.repeat_interleave(torch.tensor(counts, device="cpu")), value_K.double()
    centred_K = value_K - _means(layer_K, value_K, len(counts))[layer_K]
    width_L = 1.5 * _means(layer_K, centred_K.square(), len(counts)).sqrt()
    bin_K = ((centred_K / width_L[layer_K]).nan_to_num().round() + 2).clamp(0, 3).long()
    table = _means(4 * layer_K + bin_K, value_K, 4 * len(counts))
    return pack_bits(bin_K.to(torch.uint8), 2), table.bfloat16()


def from_two_bits(codes: torch.Tensor, table: torch.Tensor, counts: Sequence[int]) -> torch.Tensor:
    """The float32 values that `to_two_bits` has coded."""
    value_K = table.new_empty(sum(counts), dtype=torch.float32)
    if codes.is_meta:
        return value_K
    if len(codes) == -(-len(value_K) // 4) and (native := round_kernels(value_K, _COMPILED_FROM)):
        means = table.float().view(len(counts), 4)
        native.from_two_bits(codes.numpy(), means.numpy(), np.array(counts), value_K.numpy())
        return value_K
    layer_K = torch.repeat_interleave(torch.tensor(counts, device="cpu"))
    return table.float()[4 * layer_K + unpack_bits(codes, 2, len(layer_K))]


def _means(group_K: torch.Tensor, value_K: torch.Tensor, count: int) -> torch.Tensor:
    return group_K.bincount(value_K, count) / group_K.bincount(minlength=count).clamp(min=1)

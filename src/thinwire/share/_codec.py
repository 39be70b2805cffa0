"""Values in 16, 8 or 4 bits: whole multiples of a unit, which each block of 64 has in bfloat16.

The work is done on the device of the values. A code times its unit is exact in float32, so all
machines decode the same bits.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Sequence
from types import ModuleType

import torch

BLOCK = 64


@functools.cache
def kernels() -> ModuleType | None:
    """The compiled loops, or None where numba doesn't work. Loading them takes a second."""
    try:
        return importlib.import_module("thinwire.share._numba")
    except (ImportError, RuntimeError):
        return None


def size_of(count: int, bits: int) -> int:
    """The bytes of so many values."""
    return count * bits // 8 + (0 if bits == 32 else 2 * count // BLOCK)


def layouts(count: int, bits: int) -> list[tuple[torch.dtype, tuple[int, ...]]]:
    """The types and shapes of what `encode` returns."""
    codes = (torch.int16, (count,)) if bits == 16 else (torch.int8, (count * bits // 8,))
    return [codes, (torch.bfloat16, (count // BLOCK,))]


def encode(x: torch.Tensor, bits: int, compiled: bool = False) -> list[torch.Tensor]:
    """The codes and units of a float32 vector of whole blocks. The rounding error stays in `x`.

    >>> x = torch.tensor([7.0, -3.25] * 32)
    >>> decode(encode(x, 4), 4)[:2].tolist(), x[:2].tolist()
    ([7.0, -3.0], [0.0, -0.25])
    """
    top = 2 ** (bits - 1) - 1
    dtype = torch.int16 if bits == 16 else torch.int8
    if compiled and x.is_cpu and (loops := kernels()):
        codes = torch.empty_like(x, dtype=dtype)
        upper = x.new_empty(len(x) // BLOCK, dtype=torch.int16)
        values = x.numpy()
        loops.round_blocks(values, values.dtype.type(top), codes.numpy(), upper.numpy())
    else:
        blocks = x.view(-1, BLOCK)
        exact = blocks.abs().amax(1).div_(top).clamp_(min=1e-37)
        upper = (exact.view(torch.int32) + 0xFFFF) >> 16  # rounded up, so no code passes `top`
        units = (upper << 16).view(torch.float32)[:, None]
        multiples = (blocks / units).round_()
        blocks.addcmul_(multiples, units, value=-1)
        codes = multiples.view(-1).to(dtype)
    if bits == 4:
        low, high = codes.chunk(2)
        codes = (low & 15).add_(high, alpha=16)
    return [codes, upper.to(torch.int16).view(torch.bfloat16)]


def decode(buffers: Sequence[torch.Tensor], bits: int) -> torch.Tensor:
    """The float32 vector that `encode` has rounded."""
    codes, units = buffers
    if bits == 4:
        codes = torch.cat([codes * 16 >> 4, codes >> 4])
    return codes.float().view(-1, BLOCK).mul_(units.float()[:, None]).view(-1)

"""Dense values in 16 or 8 bits, as `collectives.rounded` sends them. All arithmetic is wider."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal, TypeAlias

import torch

from thinwire._base.flat import is_finite, widened
from thinwire.collectives.rounded import Buffers, all_reduce_rounded
from thinwire.compress.cost import round_work, widen_work
from thinwire.compress.values import BUCKET, narrow, widen
from thinwire.errors import NonFiniteError
from thinwire.wire.base import Comm, Work
from thinwire.wire.packet import header_nbytes
from thinwire.wire.staging import to_host

Half: TypeAlias = Literal["none", "fp16", "bf16"]
Narrow: TypeAlias = Literal["none", "int8", "fp16", "bf16"]
MeanForm: TypeAlias = Narrow | Literal["e3m0"]

_ITEMSIZES = {"none": 4, "fp16": 2, "bf16": 2, "int8": 1}


@dataclass(frozen=True)
class Rounded:
    """The nearest values of a form; see `collectives.rounded.Rounding`.

    Unlike `Cast`, 16 bits never saturate. "fp16" has a power of two for each packet, which brings
    the largest value just below 2¹⁵, so nothing overflows and small gradients don't vanish. NaN and
    infinity stay what they are, for a GradScaler to see. "int8" has no code for them, and raises.

    >>> fp16 = Rounded("fp16")
    >>> fp16.decode(fp16.encode(torch.tensor([2.0**20, 3.0]))).tolist()
    [1048576.0, 3.0]
    """

    form: Narrow

    @property
    def itemsize(self) -> int:
        """See `Rounding`."""
        return _ITEMSIZES[self.form]

    def encode(self, x: torch.Tensor) -> Buffers:
        """See `Rounding`.

        Raises:
            NonFiniteError: a value for "int8" is NaN or infinite.
        """
        if self.form == "none":
            return (x.clone(),)
        if self.form == "bf16":
            return (x.bfloat16(),)
        x = x.float()
        if self.form == "fp16":
            power = _power_for_fp16(x)
            return (x * 2.0**power).half(), x.new_full((1,), 2.0**-power)
        if not (x.is_meta or is_finite(x)):
            raise NonFiniteError(
                "the parameters are NaN or infinite. Lower the learning rate, or clip the gradient"
            )
        return narrow(x, "int8")

    def decode(self, buffers: Buffers) -> torch.Tensor:
        """See `Rounding`."""
        if self.form == "none":
            return widen(buffers, "fp32").clone()
        if self.form == "fp16":
            return widen(buffers[:1], "fp16").mul_(buffers[1])
        return widen(buffers, self.form)

    def nbytes(self, numel: int) -> int:
        """See `Rounding`."""
        if self.form in ("none", "bf16"):
            return header_nbytes(1) + self.itemsize * numel
        scales = 1 if self.form == "fp16" else -(-numel // BUCKET)
        return header_nbytes(2) + self.itemsize * numel + 4 * scales

    def encode_work(self, numel: int) -> Work:
        """See `Rounding`."""
        return round_work(numel, self.form)

    def decode_work(self, numel: int) -> Work:
        """See `Rounding`."""
        return widen_work(numel, self.form)


def _power_for_fp16(x: torch.Tensor) -> int:
    if x.is_meta or not len(x):
        return 0
    low, high = torch.aminmax(x)
    return min(15 - math.frexp(max(-float(low), float(high)))[1], 126)


def sum_in_16_bits(comm: Comm, x: torch.Tensor, form: Half) -> torch.Tensor:
    """Sum a vector over the workers in place, without error feedback; returns it. Blocks."""
    if comm.size == 1:
        return x
    (own,), rounded = to_host(x), Rounded(form)
    all_reduce_rounded(
        comm,
        own,
        lambda part: widened(own[part]),
        lambda part, total: own[part].copy_(total),
        rounded,
        rounded,
    )
    return x if own is x else x.copy_(own)

"""Arithmetic on the difference between a global model θ in host memory and parameters x.

Large float32 models take one compiled pass where torch takes several. The bits are torch's.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import functools
from types import ModuleType

import torch

from thinwire._base.flat import pieces
from thinwire.compress._native import round_kernels
from thinwire.wire.staging import to_host

_COMPILED_FROM = 1 << 22


def outer_kernels(theta_P: torch.Tensor) -> ModuleType | None:
    """The compiled loops, if they pay for this vector and round as this process's torch does."""
    return round_kernels(theta_P, _COMPILED_FROM) if _torch_fuses() else None


@functools.cache
def _torch_fuses() -> bool:
    """Whether `a + alpha · b` is rounded once; not so with ATEN_CPU_CAPABILITY=default on x86."""
    b = torch.full((67,), 1 + 2.0**-12, dtype=torch.float32, device="cpu")
    return bool(torch.add(-b * b, b, alpha=float(b[0])).all())


def difference(
    theta_P: torch.Tensor, x_P: torch.Tensor, share: float, part: slice, out: torch.Tensor
) -> None:
    """Write a part of `share · (θ − x)` to `out`, which is as long as the part."""
    theta, x, native = theta_P[part], x_P[part], outer_kernels(theta_P)
    for piece in pieces(theta):
        (own,) = to_host(x[piece])
        if native:
            native.difference(theta[piece].numpy(), own.float().numpy(), share, out[piece].numpy())
        else:
            torch.sub(theta[piece], own, out=out[piece]).mul_(share)


def accumulate_difference(
    theta_P: torch.Tensor, x_P: torch.Tensor, share: float, decay: float, error_P: torch.Tensor
) -> None:
    """`error ← decay · error + share · (θ − x)`."""
    native = outer_kernels(theta_P)
    for piece in pieces(theta_P):
        theta, error, (x,) = theta_P[piece], error_P[piece], to_host(x_P[piece])
        if native:
            native.accumulate(theta.numpy(), x.float().numpy(), share, decay, error.numpy())
        else:
            error.mul_(decay).add_(theta - x, alpha=share)

"""Hidden states and their gradients in 8 or 4 bits a value, for the cuts of a split model.

A few channels, and a few tokens, are hundreds of times larger than the rest, so plain rounding
loses everything else. Channels are therefore centred and scaled, and blocks of them are rotated by
a Hadamard matrix, which makes them about Gaussian. Huge tokens travel apart, in 16 bits. They are
found by their size and not by their position, since left padding and packing move the first token
of a sample. Padding has statistics of its own, and rows of zeros cost nothing.

Shapes: R rows (tokens), W channels, K blocks of a row.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Sequence

import torch
from torch.nn import functional

from thinwire._base.torch_internals import any_autocast
from thinwire.seeds import generator_for

_BLOCK = 64
_HUGE = 8.0
"""A row of more than this many times the median norm travels apart."""
_FEW = 4
"""Up to so many rows are smaller in 16 bits than with their statistics."""
_STEP = 0.335
"""The best spacing of 16 even levels for Gaussian values, in deviations."""

_ZERO, _APART, _TEXT, _PADDING = range(4)


def encode_hidden(
    hidden: torch.Tensor, bits: int, padding: torch.Tensor | None = None
) -> list[torch.Tensor]:
    """The tensors that travel, on the device of `hidden`. What is not finite stays so.

    Args:
        hidden: its last dimension holds the channels.
        bits: 8 or 4. Scales add a quarter of a bit a value, and 32 bits a channel.
        padding: True for tokens that are padding, in the shape of the other dimensions.

    >>> x = torch.randn(2, 256, 128, generator=torch.Generator().manual_seed(0))
    >>> parts = encode_hidden(x, 4)
    >>> round(8 * sum(part.nbytes for part in parts) / x.numel(), 1)
    4.4
    >>> bool((decode_hidden(parts, x.shape, x.dtype, 4) - x).norm() < 0.12 * x.norm())
    True
    """
    assert bits in (4, 8)
    with torch.no_grad(), without_autocast(hidden.device):
        x_RW = hidden.reshape(-1, hidden.shape[-1]).float()
        kind_R = _kinds(x_RW, padding)
        parts = [kind_R, x_RW[kind_R == _APART].bfloat16()]
        for kind in (_TEXT, _PADDING):
            if len(rows_RW := x_RW[kind_R == kind]):
                parts += _rounded(rows_RW, bits)
        return parts


def decode_hidden(
    parts: Sequence[torch.Tensor], shape: Sequence[int], dtype: torch.dtype, bits: int
) -> torch.Tensor:
    """The tensor of that shape and dtype which `encode_hidden` was given, nearly."""
    kind_R, apart, *rest = parts
    with torch.no_grad(), without_autocast(kind_R.device):
        x_RW = torch.zeros(len(kind_R), shape[-1], dtype=torch.float32, device=kind_R.device)
        x_RW[kind_R == _APART] = apart.float()
        for kind in (_TEXT, _PADDING):
            if (chosen_R := kind_R == kind).any():
                x_RW[chosen_R] = _restored(rest[:4], bits)
                rest = rest[4:]
        return x_RW.to(dtype).view(*shape)


def without_autocast(device: torch.device) -> contextlib.AbstractContextManager[object]:
    """Turns autocast off where it is on; not every kind of device has it."""
    return (
        torch.autocast(device.type, enabled=False) if any_autocast() else contextlib.nullcontext()
    )


def _kinds(x_RW: torch.Tensor, padding: torch.Tensor | None) -> torch.Tensor:
    norm_R = x_RW.norm(dim=1)
    kind_R = torch.full_like(norm_R, _TEXT, dtype=torch.uint8)
    if padding is not None:
        kind_R[padding.reshape(-1).to(x_RW.device)] = _PADDING
    kind_R[norm_R == 0] = _ZERO
    kind_R[~norm_R.isfinite()] = _APART
    if (text_R := kind_R == _TEXT).any():
        kind_R[text_R & (norm_R > _HUGE * norm_R[text_R].median())] = _APART
    for kind in (_TEXT, _PADDING):
        if (chosen_R := kind_R == kind).sum() <= _FEW:
            kind_R[chosen_R] = _APART
    return kind_R


def _rounded(x_RW: torch.Tensor, bits: int) -> list[torch.Tensor]:
    mean_W = x_RW.mean(0).bfloat16()
    x_RW = x_RW - mean_W.float()
    # Half of the deviation's logarithm: all of it would make small channels needlessly exact.
    scale_W = x_RW.square().mean(0).pow(0.25).clamp_min(1e-15).bfloat16()
    blocks = functional.pad(x_RW / scale_W.float(), (0, -x_RW.shape[1] % _BLOCK))
    blocks = blocks.reshape(-1, _BLOCK) @ _rotation().to(x_RW.device)
    half = 2 ** (bits - 1)
    if bits == 4:
        step = blocks.square().mean(1, keepdim=True).sqrt() * _STEP
    else:
        step = blocks.abs().amax(1, keepdim=True) / half
    step = step.clamp_min(1e-30).bfloat16()
    codes = ((blocks / step.float()).floor().clamp(-half, half - 1) + half).to(torch.uint8)
    if bits == 4:
        codes = codes[:, ::2] * 16 + codes[:, 1::2]
    return [mean_W, scale_W, step.view(len(x_RW), -1), codes]


def _restored(parts: Sequence[torch.Tensor], bits: int) -> torch.Tensor:
    mean_W, scale_W, step_RK, codes = parts
    if bits == 4:
        codes = torch.stack([codes // 16, codes % 16], dim=2).flatten(1)
    blocks = (codes.float() - (2 ** (bits - 1) - 0.5)) * step_RK.float().reshape(-1, 1)
    x_RW = (blocks @ _rotation().to(codes.device).T).view(len(step_RK), -1)[:, : len(mean_W)]
    return x_RW * scale_W.float() + mean_W.float()


@functools.cache
def _rotation() -> torch.Tensor:
    """Sylvester's Hadamard matrix with random signs, orthonormal and equal on all machines."""
    two = torch.tensor([[1.0, 1.0], [1.0, -1.0]], dtype=torch.float32, device="cpu")
    matrix = functools.reduce(torch.kron, [two] * (_BLOCK.bit_length() - 1)) / _BLOCK**0.5
    signs = torch.randint(2, (_BLOCK, 1), generator=generator_for(0, "rotation"), device="cpu")
    return matrix * (2 * signs - 1)

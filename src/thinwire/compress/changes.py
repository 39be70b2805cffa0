"""Coding the difference of two vectors in 4 bits or as signs, and adding such changes up.

Each function has two forms with the same bits. The compiled one needs float32 in main memory beside
weights in half or single precision, and crosses the memory once. The other is in torch operations,
runs on any device, and never waits for it.

Shape suffixes: B blocks.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F

from thinwire._base.scattered import Scattered
from thinwire.compress import _signs
from thinwire.compress._native import change_kernels
from thinwire.compress._signs import SIGN_BYTES, Sample, add_signs, to_signs
from thinwire.compress.few_bits import BLOCK, from_e3m0, to_e3m0
from thinwire.errors import InputError
from thinwire.wire.staging import copied_to

CODE_BYTES = BLOCK // 2
"""Of a block in 4 bits."""

DTYPES = (torch.float32, torch.bfloat16, torch.float16)
"""Those of the weights and gradients that the kernels read."""

MOST_TERMS = 4
"""That the kernels take at once, since each length of a tuple is compiled anew. A round has at most
three, and more take the form in torch operations."""

_NO_WORDS = np.empty(0, np.uint16), 0
_NO_PARTS = np.empty((0, 3), np.int64), 0
_NO_FLOATS = np.empty(0, np.float32)
_NO_TERM = np.empty((0, 0), np.uint8), _NO_FLOATS


class Blocks(NamedTuple):
    """A coded vector. It has tensors on a GPU, and numpy's arrays in main memory, whose calls cost
    a small model less.

    Attributes:
        bits: uint8, with a row for each block: its codes in 4 bits, or its bitmaps of signs.
        scale_B: float32, the largest magnitude in 4 bits, or the size of the signs.
    """

    bits: Any
    scale_B: Any

    @property
    def is_dense(self) -> bool:
        """Whether it has all values in 4 bits."""
        return self.bits.shape[1] == CODE_BYTES

    @property
    def num_blocks(self) -> int:
        """The last one is filled up with zeros."""
        return len(self.bits)


def blocks_in(count: int) -> int:
    """Those of a vector of this length."""
    return -(-count // BLOCK)


def check_blocks(change: Blocks, num_blocks: int) -> None:
    """Raise an InputError unless the change, which another rank may have sent, has this length."""
    if len(change.bits) != num_blocks or len(change.scale_B) != num_blocks:
        raise InputError(f"a rank has sent a change of {len(change.bits)} blocks for {num_blocks}")


def code_difference(
    x: torch.Tensor, theta: torch.Tensor | None, terms: Sequence[Blocks], density: float
) -> Blocks:
    """Code `x − theta − Σ terms` on the device of `x`, which isn't empty.

    Args:
        x: may be in half precision.
        theta: float32 or float64, or None for zeros.
        terms: in main memory, or on that device.
        density: the share of the entries that become signs, or 0 for all in 4 bits.
    """
    count = x.numel()
    for term in terms:
        check_blocks(term, blocks_in(count))
    if (native := _kernels_for(terms, x if theta is None else theta, x)) is not None:
        floats = _NO_FLOATS if theta is None else theta.numpy()
        return _code_natively(native, (*_words(x), floats, _table(terms)), count, density)
    change = x if theta is None else x - theta
    if terms:
        padded = F.pad(change, (0, -count % BLOCK))
        for term in terms:
            _add(padded.view(-1, BLOCK), term, -1)
        change = padded[:count]
    if density:
        bits, scale_B = to_signs(change, density)
    else:
        codes, scale_B = to_e3m0(change)
        if count % BLOCK:
            codes = F.pad(codes, (0, -len(codes) % CODE_BYTES))
        bits = codes.view(-1, CODE_BYTES)
    return Blocks(bits.numpy(), scale_B.numpy()) if x.is_cpu else Blocks(bits, scale_B)


def _code_natively(
    native: ModuleType, difference: tuple[Any, ...], count: int, density: float
) -> Blocks:
    scale_B = np.empty(blocks_in(count), np.float32)
    bits = np.empty((len(scale_B), SIGN_BYTES if density else CODE_BYTES), np.uint8)
    if not density:
        native.code_e3m0(*difference, bits.reshape(-1), scale_B)
        return Blocks(bits, scale_B)
    sample = Sample.of(count, density)
    while True:
        limit, ties_end, num_hits = native.threshold(*difference, *sample, _signs.OVERSHOOT)
        num_kept = native.code_signs(*difference, limit, ties_end, bits.reshape(-1), scale_B)
        if not sample.has_misled(num_hits, num_kept):
            return Blocks(bits, scale_B)
        sample = Sample.of(count, density, stride=1)


def add_changes(
    theta: torch.Tensor,
    terms: Sequence[Blocks],
    x: torch.Tensor | None = None,
    own: Blocks | None = None,
    grad: Scattered | None = None,
) -> torch.Tensor | float:
    """Sum the terms in their order, and add that to `theta`. Add it also to `x`, less `own`.

    Returns:
        A tensor with the product of `grad` and what `x` has got, or 0.0 without either.
    """
    count = theta.numel()
    if x is None:
        own = grad = None
    all_terms = terms if own is None else [*terms, own]
    for term in all_terms:
        check_blocks(term, blocks_in(count))
    if (native := _kernels_for(all_terms, theta, x, grad and grad.like)) is not None:
        parts = _NO_PARTS if grad is None else (grad.table(), DTYPES.index(grad.like.dtype))
        product = native.merge(theta.numpy(), _table(all_terms), len(terms), *_words(x), *parts)
        return 0.0 if grad is None else torch.tensor(product, dtype=theta.dtype, device="cpu")
    total = theta.new_zeros(blocks_in(count), BLOCK)
    change = total.view(-1)[:count]
    for term in terms:
        _add(total, term, 1)
    theta.add_(change)
    if x is None:
        return 0.0
    if own is not None:
        _add(total, own, -1)
    x.add_(change)
    if grad is None:
        return 0.0
    if theta.is_cpu:  # in float64 as in the kernel, so that the order of the sum doesn't show
        return grad.gather().double().dot(change.double()).to(theta.dtype)
    return grad.gather().to(change.dtype).dot(change)


def _kernels_for(
    terms: Sequence[Blocks], theta: torch.Tensor, *others: torch.Tensor | None
) -> ModuleType | None:
    native = change_kernels()
    if native is None or theta.dtype != torch.float32 or len(terms) > MOST_TERMS:
        return None
    for x in (theta, *others):
        if x is None:
            continue
        assert x.shape == theta.shape  # the kernels check no index
        if not (x.is_cpu and x.dtype in DTYPES and x.is_contiguous()) or x.requires_grad:
            return None
    return native


def _words(x: torch.Tensor | None) -> tuple[np.ndarray, int]:
    if x is None:
        return _NO_WORDS
    if x.dtype == torch.bfloat16:  # which numpy lacks
        return x.view(torch.int16).numpy().view(np.uint16), DTYPES.index(x.dtype)
    return x.numpy().view(np.uint16), DTYPES.index(x.dtype)


def _table(terms: Sequence[Blocks]) -> tuple[tuple[np.ndarray, np.ndarray], ...]:
    """The terms as the kernels take them."""
    pairs = [(np.ascontiguousarray(bits), np.ascontiguousarray(scales)) for bits, scales in terms]
    return (*pairs, *[_NO_TERM] * (MOST_TERMS - len(pairs)))


def _add(total: torch.Tensor, term: Blocks, factor: int) -> None:
    if isinstance(term.bits, np.ndarray):
        term = Blocks(*map(torch.from_numpy, term))
        if not total.is_cpu:
            term = Blocks(*(copied_to(values, total.device) for values in term))
    if not term.is_dense:
        add_signs(total, *term, factor)
        return
    levels = _pairs_on(total.device).index_select(0, term.bits.flatten().int())
    total.add_(levels.view(-1, BLOCK).mul_(term.scale_B[:, None]), alpha=factor)


@functools.cache
def _pairs_on(device: torch.device) -> torch.Tensor:
    """The two values of each byte of codes, at a scale of 1."""
    with torch.inference_mode(False):
        codes = torch.arange(256, device=device).to(torch.uint8)
        scales = torch.ones(512 // BLOCK, dtype=torch.float32, device=device)
        return from_e3m0(codes, scales, 512).view(-1, 2)

"""Shift-and-add codes with zigzag decoding (SAZD): sums of blocks, each a little lower than the one
before it, so that some number always stands alone and can be read off.

In parity p the block j stands p·j slabs lower. Errors of what has been solved go on into what is
solved from it, so the way from end to end must not be long: slabs, not rows, are its steps. The
signs ++--++-- spread the roots of the code; a loss pattern that is bad all the same is solved by
least squares. Slabs, signs and least squares are ours. `rows_layout` has none of them: it is the
form of public code that is probably that of the paper's authors.
"""

from __future__ import annotations

import math
from functools import lru_cache

import numpy as np

from thinwire.coded._layout import Layout
from thinwire.coded._slabs import Sums

CHAIN = 64
"""Slabs of a block, at most."""

GUARD = 300.0


def unit(block: int, q: int) -> Sums:
    """A block as it is."""
    return Sums.of([[(block * q + r, 1.0)] for r in range(q)])


def _centred(count: int) -> list[int]:
    """So many following numbers around 0: half the shifts of 0, 1, 2, ..."""
    return [i - (count - 1) // 2 for i in range(count)]


def _shifted(shift: np.ndarray, sign: np.ndarray, q: int) -> Sums:
    rows: list[list[tuple[int, float]]] = [[] for _ in range(q + int(shift.max()))]
    for j, (down, factor) in enumerate(zip(shift.tolist(), sign.tolist(), strict=True)):
        for r in range(q):
            rows[r + down].append((j * q + r, float(factor)))
    return Sums.of(rows)


@lru_cache(maxsize=64)
def sazd_layout(k: int, s: int, q: int, signs: bool = True, guard: float = GUARD) -> Layout:
    """k machines with a plain block each, and s with sums.

    Args:
        k: blocks.
        s: parities.
        q: slabs of a block.
        signs: ++--++-- for the blocks; only to compare with all +.
        guard: see `Layout`.
    """
    parity = np.array(_centred(s), np.int64).reshape(s, 1)
    shift = parity * np.arange(k)
    shift = shift - shift.min(axis=1, keepdims=True)
    signed = np.where(np.arange(k) // 2 % 2 == 0, 1, -1 if signs else 1)
    sign = signed ** np.abs(parity)
    return _systematic("sazd", shift, sign, q, guard=guard, two_sided=True)


@lru_cache(maxsize=64)
def rows_layout(k: int, s: int, q: int) -> Layout:
    """k plain blocks of q rows, and s sums that are decoded row by row from one end.

    In sum i, counted from 1, block j stands i·j rows lower.
    """
    shift = np.outer(np.arange(1, s + 1), np.arange(k))
    return _systematic("sazd-rows", shift, np.ones_like(shift), q, guard=math.inf, two_sided=False)


def _systematic(
    name: str, shift: np.ndarray, sign: np.ndarray, q: int, *, guard: float, two_sided: bool
) -> Layout:
    """The plain blocks, and a sum for each row of `shift` and `sign`, which are (s, k)."""
    s, k = shift.shape
    coded = tuple(_shifted(shift[i], sign[i], q) for i in range(s))
    none = np.zeros((k, k), np.int64)
    return Layout(
        name=name,
        k=k,
        s=s,
        q=q,
        plain=(*range(k), *[-1] * s),
        sums=(*(unit(j, q) for j in range(k)), *coded),
        shift=np.concatenate([none, shift]),
        sign=np.concatenate([none + 1, sign]),
        two_sided=two_sided,
        guard=guard,
    )


@lru_cache(maxsize=64)
def dense_layout(k: int, s: int, q: int, two_sided: bool = True) -> Layout:
    """Every machine holds a sum of all blocks. In floating point it breaks down on wide layers.

    Args:
        k: blocks.
        s: machines more than blocks.
        q: slabs of a block.
        two_sided: see `Layout`.
    """
    shift = np.array(_centred(k + s), np.int64)[:, None] * np.arange(k)
    shift = shift - shift.min(axis=1, keepdims=True)
    sign = np.ones_like(shift)
    return Layout(
        name="dense",
        k=k,
        s=s,
        q=q,
        plain=(-1,) * (k + s),
        sums=tuple(_shifted(shift[i], sign[i], q) for i in range(k + s)),
        shift=shift,
        sign=sign,
        two_sided=two_sided,
    )

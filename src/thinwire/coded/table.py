"""The codes by name, and the check that a plan is sound."""

from __future__ import annotations

import math
from collections.abc import Callable

import torch

from thinwire.coded._layout import Layout
from thinwire.coded.circular import circle_for, circular_layout
from thinwire.coded.code import Code
from thinwire.coded.combined import (
    chebyshev_layout,
    gaussian_layout,
    polynomial_layout,
    replicated_layout,
    rotation_layout,
)
from thinwire.coded.shifted import CHAIN, dense_layout, rows_layout, sazd_layout
from thinwire.errors import InputError, nearest

MIN_BLOCK = 8
MAX_LOST = 4


def _circular(rows: int, k: int, s: int) -> Layout:
    return circular_layout(k, s, circle_for(k, -(-rows // k)))


def _sazd(rows: int, k: int, s: int) -> Layout:
    block = -(-rows // k)
    return sazd_layout(k, s, -(-block // -(-block // CHAIN)))


CODES: dict[str, Callable[[int, int, int], Layout]] = {
    "circular": _circular,
    "sazd": _sazd,
    "dense": lambda rows, k, s: dense_layout(k, s, -(-rows // k)),
    "gaussian": lambda rows, k, s: gaussian_layout(k, s),
    "chebyshev": lambda rows, k, s: chebyshev_layout(k, s),
    "rotation": lambda rows, k, s: rotation_layout(k, s),
    "polynomial": lambda rows, k, s: polynomial_layout(k, s),
    "vandermonde": lambda rows, k, s: polynomial_layout(k, s, integer_nodes=True),
    "replicated": lambda rows, k, s: replicated_layout(k, s),
    "none": lambda rows, k, s: replicated_layout(k, 0),
    "sazd-rows": lambda rows, k, s: rows_layout(k, s, -(-rows // k)),
}
"""From (rows, k, s) to a layout. Workers know a code by its position, so append new ones."""


def make_code(
    name: str,
    *,
    rows: int,
    k: int,
    s: int,
    dtype: torch.dtype = torch.float32,
    max_overhead: float = 0.25,
    max_error: float = 1e-3,
) -> Code:
    """A code for a matrix of so many rows; `print` it to see what it costs and how exact it is.

    Args:
        name: a key of `CODES`.
        rows: of the matrix.
        k: blocks; the answers of any k machines suffice (of "replicated": one of each block).
        s: machines that may be lost, 0..4.
        dtype: of the numbers, for the predicted error.
        max_overhead: how many more rows than an even share the busiest machine may have, as a share
            of it; `math.inf` allows any.
        max_error: the predicted relative error that is allowed; `math.inf` allows any.

    Raises:
        InputError: a plan that is not sound, with the k and s nearest to it that would be.
    """
    if name not in CODES:
        raise InputError(f"code = {name!r}; {nearest(name, CODES)}")
    if not 1 <= k <= rows:
        raise InputError(f"k = {k}; allowed: 1..{rows}, the rows of the matrix")
    if not 0 <= s <= MAX_LOST:
        raise InputError(f"s = {s}; allowed: 0..{MAX_LOST}")
    if name == "none" and s:
        raise InputError(f"s = {s} with code 'none': without a code no machine may be lost, s = 0")
    limits = dtype, max_overhead, max_error
    code = Code(CODES[name](rows, k, s), rows)
    why = _unsound(code, *limits)
    if why:
        fits = _fitting(name, code, *limits)
        raise InputError(
            f"code {name!r} with k = {k}, s = {s} for {rows} rows is not sound: {why}. {fits}"
        )
    return code


def _unsound(code: Code, dtype: torch.dtype, max_overhead: float, max_error: float) -> str:
    """What is wrong with a plan; empty where nothing is."""
    if code.s and code.rows < MIN_BLOCK * code.k and max_overhead < math.inf:
        return f"blocks of {code.rows / code.k:.3g} rows, {MIN_BLOCK} are the least"
    if code.overhead > max_overhead:
        share = f"{100 * code.overhead:.0f} % more rows than an even share"
        return f"its busiest machine has {share}, max_overhead is {100 * max_overhead:.0f} %"
    if max_error < math.inf and not code.is_within(max_error, dtype):
        return f"rounding may cause a relative error above {max_error:.1e}, which is max_error"
    return ""


def _fitting(name: str, code: Code, *limits: float | torch.dtype) -> str:
    """The nearest sound plans: fewer blocks, or fewer losses."""

    def sound(k: int, s: int) -> bool:
        return not _unsound(Code(CODES[name](code.rows, k, s), code.rows), *limits)  # type: ignore

    fewer_blocks = next((k for k in range(code.k - 1, 1, -1) if sound(k, code.s)), None)
    fewer_lost = next((s for s in range(code.s - 1, 0, -1) if sound(code.k, s)), None)
    plans = [] if fewer_blocks is None else [f"k = {fewer_blocks}, s = {code.s}"]
    plans += [] if fewer_lost is None else [f"k = {code.k}, s = {fewer_lost}"]
    if plans:
        return f"These would fit: {'; '.join(plans)}"
    return "No smaller k or s would fit; take another code, or a larger matrix"

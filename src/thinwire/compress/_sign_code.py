"""The bitmaps of signs on the wire: a Rice code of the gaps between the entries.

Layers differ in how many of their entries are kept. So each segment of 64 blocks has a code of its
own, whose parameter follows from its number of entries::

    2 bytes   that number, lowest byte first
    unary     for each gap, as many zero bits as `gap >> parameter`, and then a one
    planes    bit 0 of all gaps, then bit 1 of all gaps, and so on below the parameter
    signs     a bit for each entry, which is set if it is negative; zeros fill up the last byte

Unlike in a code that keeps an entry's bits together, no entry's place in it depends on the one
before, so both directions are vectorised. `_numba_changes.py` gives the same bytes as this file.
"""

from __future__ import annotations

import numpy as np

from thinwire.compress._native import change_kernels
from thinwire.compress._signs import SIGN_BYTES
from thinwire.compress.few_bits import BLOCK
from thinwire.errors import InputError

SEGMENT = 64
"""Blocks that share a parameter. At the lowest densities, their count is 3 % of their code."""

MOST_BITS = 3
"""For each weight of a segment: one in unary, less than one in the planes, and a sign."""


def rice_parameter(num_entries: int, length: int) -> int:
    """The best one for entries at random places of a segment. There must be at least one."""
    parameter = 0
    while 25 * num_entries * ((4 << parameter) + 1) <= 48 * length:
        parameter += 1
    return parameter


def pack_signs(bits: np.ndarray) -> np.ndarray:
    """The code of bitmaps, which have a row for each block; see `_signs.py`."""
    if (native := change_kernels()) is not None:
        code = np.empty(len(bits) * (MOST_BITS * BLOCK // 8 + 2) + 8, np.uint8)
        return code[: native.pack_signs(np.ascontiguousarray(bits).reshape(-1), code)]
    segments = (bits[first : first + SEGMENT] for first in range(0, len(bits), SEGMENT))
    return np.concatenate([_packed(segment) for segment in segments])


def unpack_signs(code: np.ndarray, num_blocks: int) -> np.ndarray:
    """The bitmaps that `pack_signs` was given.

    Raises:
        InputError: the bytes are no code of so many blocks.
    """
    bits = np.zeros((num_blocks, SIGN_BYTES), np.uint8)
    native = change_kernels()
    if not (native.unpack_signs(code, bits.reshape(-1)) if native else _unpack(code, bits)):
        raise InputError(f"the {len(code)} bytes from another rank are no code of signs")
    return bits


def _packed(segment: np.ndarray) -> np.ndarray:
    is_set = np.unpackbits(segment, axis=1, bitorder="little").view(bool)
    places = np.flatnonzero(is_set[:, :BLOCK] | is_set[:, BLOCK:])
    count = np.array([len(places)], "<u2").view(np.uint8)
    if not len(places):
        return count
    parameter = rice_parameter(len(places), len(segment) * BLOCK)
    gaps = np.diff(places, prepend=-1) - 1
    ones = np.cumsum((gaps >> parameter) + 1) - 1
    unary = np.zeros(ones[-1] + 1, np.uint8)
    unary[ones] = 1
    planes = gaps >> np.arange(parameter)[:, None] & 1
    flags = np.concatenate([unary, planes.ravel(), is_set[:, BLOCK:].ravel()[places]])
    return np.concatenate([count, np.packbits(flags, bitorder="little")])


def _unpack(code: np.ndarray, bits: np.ndarray) -> bool:
    for first in range(0, len(bits), SEGMENT):
        segment = bits[first : first + SEGMENT]
        length = len(segment) * BLOCK
        if len(code) < 2:
            return False
        count = int(code[0]) | int(code[1]) << 8
        code = code[2:]
        if not count:
            continue
        flags = np.unpackbits(code[: MOST_BITS * length // 8], bitorder="little")
        ones = np.flatnonzero(flags[:length])[:count]
        if len(ones) < count:
            return False
        parameter = rice_parameter(count, length)
        end = ones[-1] + 1 + (parameter + 1) * count
        if end > len(flags):
            return False
        planes = flags[ones[-1] + 1 : end].reshape(-1, count).astype(np.int64)
        remainders = (planes[:-1] << np.arange(parameter)[:, None]).sum(axis=0)
        places = (ones - np.arange(count) << parameter) + np.cumsum(remainders + 1) - 1
        if places[-1] >= length:
            return False
        is_set = np.zeros((len(segment), 2, BLOCK), np.uint8)
        is_set[places // BLOCK, planes[-1], places % BLOCK] = 1
        segment[:] = np.packbits(is_set, bitorder="little").reshape(segment.shape)
        code = code[-(-end // 8) :]
    return not len(code)

"""The largest entries of a vector as signs: the layout, and the torch form of the arithmetic.

The vector is read as a table of `height` rows, and each column sends its largest entry::

    column   0    1    2        A code is the entry's row, counted from 1, with the entry's sign.
    row 1   0.1  -0.9  0.0      It is 0 if the column sends nothing.
    row 2   0.8   0.2  0.0
    code     2   -1    0

So the bytes are known beforehand, nothing is sorted, and all but the selection costs only as much
as there are columns. A column draws on all layers, so those that move most get most entries. A
*block* is the neighbouring columns whose codes fill `SIGN_BYTES`, and its entries have one size.
A small layer that moves much faster than the others wins whole blocks, and so gets its own size.

For a sum over more than two hosts, each *part* of the vector has its own table. A part is every so
many blocks of `BLOCK` weights. `_numba_changes.py` gives the same bits on a CPU.

Shape suffixes: T tables, B blocks, C a block's columns, K all columns.
"""

from __future__ import annotations

import functools
import math
from typing import Any, NamedTuple

import torch

from thinwire._base.thin_rounds import code_bits, columns_in_block
from thinwire.compress.few_bits import BLOCK

OVERSHOOT = 1.5
"""A block's size over the mean size of its entries. An entry that is large mostly goes on growing,
and the next round takes back what was too much."""

LEAST_SIZE = OVERSHOOT / 2
"""The part of the columns' mean size that an entry must exceed. The block's size would enlarge the
error of a smaller one. So a weight that hasn't moved is never sent."""

_WORD_BITS = 64

_SMALL_PRIMES = 2 * 3 * 5 * 7
"""A table's width has none of these factors. Its columns would otherwise keep to a few features of
a matrix, or to one place of a convolution's kernel."""


class Signs(NamedTuple):
    """The tables of some parts of a vector. They are tensors on a GPU, and numpy's arrays in main
    memory, whose calls cost a small model less.

    Attributes:
        bits: uint8 by table, block and byte. A block is 8 words of 8 bytes. Its columns take the
            words in turn, and fill each from the highest bit on.
        scale_B: float32 by table and block: the size of the entries.
        height: the rows of each table.
        parts: the part that each table covers.
        num_parts: those of the whole vector.
    """

    bits: Any
    scale_B: Any
    height: int
    parts: tuple[int, ...] = (0,)
    num_parts: int = 1


class Table(NamedTuple):
    """The measures of each part's table.

    Attributes:
        length: of the part. All parts are filled up to one length with zeros.
        height: its rows.
        width: its columns.
        num_blocks: the last one is filled up with codes of 0.
    """

    length: int
    height: int
    width: int
    num_blocks: int


def part_length(count: int, num_parts: int) -> int:
    """That of each part of a vector.

    >>> part_length(1000, 1), part_length(1000, 3)
    (1000, 512)
    """
    return count if num_parts == 1 else BLOCK * -(-count // (BLOCK * num_parts))


def table_of(count: int, height: int, num_parts: int = 1) -> Table:
    """For a vector of this length."""
    length = part_length(count, num_parts)
    width = -(-length // height)
    while math.gcd(width, _SMALL_PRIMES) > 1:
        width += 1
    return Table(length, height, width, -(-width // columns_in_block(height)))


def room_for(count: int, height: int, num_parts: int) -> int:
    """The length to which `to_signs` needs a vector to be filled up with zeros."""
    table = table_of(count, height, num_parts)
    return height * table.width if num_parts == 1 else num_parts * table.length


@functools.cache
def shifts_on(device: torch.device) -> torch.Tensor:
    """The multiples of each length of a code. They are kept, because a copy to a GPU waits."""
    with torch.inference_mode(False):
        numbers = torch.arange(_WORD_BITS + 1, device="cpu")
        return torch.outer(numbers, numbers).to(device)


def to_signs(padded: torch.Tensor, count: int, height: int, num_parts: int) -> Signs:
    """Code a float32 vector of the length `room_for`, on its device and without a wait.

    >>> x = torch.zeros(room_for(3, 3, 1))
    >>> x[:3] = torch.tensor([1.0, -4.0, 2.0])
    >>> signs = to_signs(x, 3, 3, 1)
    >>> place_TK, sign_TBC = entries_of(signs, 3)
    >>> int(place_TK[0, 0]), float(sign_TBC[0, 0, 0] * signs.scale_B[0, 0])
    (1, -6.0)
    """
    table = table_of(count, height, num_parts)
    if num_parts > 1:
        by_part = padded.view(-1, num_parts, BLOCK).transpose(0, 1)
        padded = padded.new_empty(num_parts, height * table.width)
        padded[:, : table.length].unflatten(1, (-1, BLOCK)).copy_(by_part)
        padded[:, table.length :].zero_()
    size_TBC, code_TBC = _largest(padded.view(num_parts, height, table.width), table)
    # In float64 on a CPU, so that the order of a sum, which the kernel changes, doesn't show.
    dtype = torch.float64 if padded.is_cpu else torch.float32
    least_TB = size_TBC.sum(2, dtype=dtype).mul_(LEAST_SIZE / size_TBC.shape[2]).float()
    is_kept_TBC = size_TBC > least_TB[..., None]
    # NaN and infinity survive a product with 0, so the sizes show a training that has diverged.
    scale_TB = size_TBC.mul_(is_kept_TBC).sum(2, dtype=dtype).mul_(OVERSHOOT)
    scale_TB /= is_kept_TBC.sum(2, dtype=dtype).clamp_(min=1)
    num_bits = code_bits(height)
    num_codes = _WORD_BITS // num_bits
    code_TBC.mul_(is_kept_TBC).bitwise_and_((1 << num_bits) - 1)
    shifts = _WORD_BITS - shifts_on(padded.device)[num_bits, 1 : num_codes + 1]
    words = (code_TBC.unflatten(2, (num_codes, -1)) << shifts[:, None]).sum(2)
    parts = tuple(range(num_parts))
    return Signs(words.view(torch.uint8), scale_TB.float(), height, parts, num_parts)


def _largest(tables: torch.Tensor, table: Table) -> tuple[torch.Tensor, torch.Tensor]:
    """Each column's size and code. Of equal entries a positive one wins, and then the first."""
    # Two reductions read less than a copy of the magnitudes and a search for the signs would.
    high_TK, high_row_TK = tables.max(1)
    low_TK, low_row_TK = tables.min(1)
    shape = len(tables), table.num_blocks, columns_in_block(table.height)
    size_TBC = tables.new_zeros(shape)
    code_TBC = tables.new_empty(shape, dtype=torch.int32)
    torch.maximum(high_TK, low_TK.neg_(), out=size_TBC.flatten(1)[:, : table.width])
    code_TK = torch.where(low_TK > high_TK, low_row_TK.bitwise_not_(), high_row_TK.add_(1))
    code_TBC.flatten(1)[:, : table.width].copy_(code_TK)
    return size_TBC, code_TBC


def entries_of(signs: Signs, count: int, parts_T: torch.Tensor | None = None) -> Entries:
    """The places and the signs of all columns, on the device of `signs.bits`.

    Args:
        signs: of a vector of the length `count`.
        count: every place is below it, whatever bytes another rank has sent.
        parts_T: `signs.parts` on that device, if the vector has several.
    """
    width = table_of(count, signs.height, signs.num_parts).width
    num_bits = code_bits(signs.height)
    shifts = shifts_on(signs.bits.device)[num_bits, : _WORD_BITS // num_bits]
    highest = (signs.bits.view(torch.int64)[:, :, None] << shifts[:, None]).flatten(2)
    # The shift keeps their signs. It can't write to int32, since CUDA then cuts its input first.
    code_TBC = highest.bitwise_right_shift_(_WORD_BITS - num_bits).int()
    del highest
    sign_TBC = code_TBC.sign()
    row_TK = code_TBC.abs_().flatten(1)
    column_K = torch.arange(
        -width, row_TK.shape[1] - width, dtype=torch.int32, device=shifts.device
    )
    place_TK = torch.add(column_K, row_TK, alpha=width, out=row_TK)
    if parts_T is not None:
        others_TK = place_TK.div(BLOCK, rounding_mode="floor").mul_(signs.num_parts - 1)
        place_TK.add_(others_TK.add_(parts_T[:, None]), alpha=BLOCK)
    # A column without an entry adds 0 to some weight. At one place, a GPU's threads would queue.
    return Entries(place_TK.remainder_(count), sign_TBC)


class Entries(NamedTuple):
    """In int32. Within a table, the places differ where the signs aren't 0."""

    place_TK: torch.Tensor
    sign_TBC: torch.Tensor

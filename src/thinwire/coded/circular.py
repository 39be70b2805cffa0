"""Shift-and-add around a circle: sums as long as the blocks themselves, and small errors.

Shifts that go beyond a block's end come back at its beginning. A circle of p places, p a prime,
holds the p - 1 slabs of a block and one empty place; in parity a the block j is turned by a·j
places. Any two blocks then stand differently in any two parities, at every place, which is what
makes every loss pattern solvable. The empty place of a sum isn't sent: it is subtracted from the
others, which loses only the sum of all places, and that the blocks' own empty places give back.

This is how array codes for disks (EVENODD and its like) are built over bits, here over numbers.
"""

from __future__ import annotations

from functools import lru_cache

from thinwire.coded._layout import Layout
from thinwire.coded._slabs import Sums
from thinwire.coded.shifted import unit

_PADDING = 0.02
_LARGEST = 100


def circle_for(k: int, block_rows: int) -> int:
    """The prime p: the smaller, the smaller the errors; blocks are padded to multiples of p - 1.

    Args:
        k: blocks, at most p.
        block_rows: rows of a block before padding.

    >>> circle_for(8, 64)
    17
    """
    primes = [p for p in range(max(k, 5), max(2 * k, _LARGEST)) if all(p % d for d in range(2, p))]
    padded = {p: -(-block_rows // (p - 1)) * (p - 1) / block_rows - 1 for p in primes}
    return next((p for p in primes if padded[p] <= _PADDING), min(primes, key=padded.__getitem__))


def _turned(k: int, p: int, turn: int) -> Sums:
    """All p places."""
    found = []
    for r in range(p):
        places = [(r - turn * j) % p for j in range(k)]
        found.append([(j * (p - 1) + at, 1.0) for j, at in enumerate(places) if at < p - 1])
    return Sums.of(found)


def _sent(turned: Sums) -> Sums:
    """Without the last place, which is subtracted from the others."""
    rows = [list(row) for row in turned.rows()]
    last = [(slab, -weight) for slab, weight in rows.pop()]
    return Sums.of([row + last for row in rows])


@lru_cache(maxsize=64)
def circular_layout(k: int, s: int, p: int) -> Layout:
    """k machines with a plain block each, and s with sums.

    Args:
        k: blocks, 1..p.
        s: parities.
        p: places of the circle, a prime of 5 or more.
    """
    plain = tuple(unit(j, p - 1) for j in range(k))
    turned = tuple(_turned(k, p, i - (s - 1) // 2) for i in range(s))
    return Layout(
        name="circular",
        k=k,
        s=s,
        q=p - 1,
        plain=(*range(k), *[-1] * s),
        sums=(*plain, *map(_sent, turned)),
        made=(*plain, *turned),
    )

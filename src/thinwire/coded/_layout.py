"""Which machine holds which sums of slabs, and how lost blocks are solved from them.

A matrix is cut into k blocks and each block into q slabs of equal height. What a machine holds are
sums of slabs, so a code is a sparse matrix over k·q slabs, whatever the size of the real one. That
is why layers of all sizes share a layout, and with it the solvers that it has found.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch

from thinwire.coded._slabs import Sums, stacked
from thinwire.errors import ThinwireError

MAX_PATTERNS = 2000
"""Loss patterns that are looked at for the worst gain; of more, a sample."""


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Layout:
    """A code over k blocks of q slabs.

    Args:
        name: as in the table of codes.
        k: blocks.
        s: machines that may be lost, any.
        q: slabs of a block.
        plain: for each machine the block that it holds as it is; -1 where it holds sums.
        sums: for each machine its rows, over k·q slabs; those of block j begin at j·q.
        made: how the sums are computed, where that is another way: one row more, which is then
            subtracted from the others.
        shift: (machines, k) slabs by which block j stands lower in a machine's sums, where zigzag
            decoding works; None where it does not.
        sign: (machines, k) with it, +1 or -1.
        two_sided: zigzag from both ends, which halves the way that errors go.
        guard: patterns whose zigzag gain is above this are solved by least squares.
    """

    name: str
    k: int
    s: int
    q: int
    plain: tuple[int, ...]
    sums: tuple[Sums, ...]
    made: tuple[Sums, ...] = ()
    shift: np.ndarray | None = None
    sign: np.ndarray | None = None
    two_sided: bool = True
    guard: float = math.inf
    _solvers: dict[tuple[Sequence[int], ...], Solver] = field(default_factory=dict)
    _solutions: dict[Any, _Solution] = field(default_factory=dict)

    @property
    def n(self) -> int:
        """Machines."""
        return len(self.plain)

    def solver(self, lost: Sequence[int], coded: Sequence[int]) -> Solver:
        """How to get lost blocks from the sums of as many machines; found once.

        Args:
            lost: blocks, rising.
            coded: machines that answered with sums, rising, at least as many.
        """
        key = tuple(lost), _used(lost, coded)
        if key not in self._solvers:
            self._solvers[key] = _solver(self, *key)
        return self._solvers[key]

    def gain(self, lost: Sequence[int], coded: Sequence[int]) -> float:
        """The largest error of a decoded number over that of an answer, for one loss pattern."""
        return _solution(self, tuple(lost), _used(lost, coded)).gain

    def patterns(self) -> Iterator[tuple[tuple[int, ...], tuple[int, ...]]]:
        """(lost blocks, machines that answer with sums) for every way to lose s machines, or for a
        sample with the first and the last where there are too many."""
        count = math.comb(self.n, self.s)
        step = -(-count // MAX_PATTERNS)
        seen: dict[tuple[tuple[int, ...], tuple[int, ...]], None] = {}
        for i, gone in enumerate(itertools.combinations(range(self.n), self.s)):
            if i % step and i != count - 1:
                continue
            there = [w for w in range(self.n) if w not in gone]
            known = [self.plain[w] for w in there]
            lost = tuple(j for j in range(self.k) if j not in known)
            if lost:
                seen[lost, tuple(w for w in there if self.plain[w] < 0)] = None
        yield from seen

    @cached_property
    def worst_gain(self) -> float:
        """The largest error of a decoded number over that of an answer, over all loss patterns."""
        return max((self.gain(*pattern) for pattern in self.patterns()), default=1.0)

    def is_within(self, gain: float) -> bool:
        """Whether the worst gain is not above this."""
        return all(self.gain(*pattern) <= gain for pattern in self.patterns())


class _Solution(NamedTuple):
    """Of all loss patterns that differ only in where their sums begin."""

    zigzag: bool
    gain: float


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Solver:
    """How one loss pattern is solved.

    It works in one table of slabs: first those of all k blocks, where the lost ones have room, then
    those of the used sums.

    Args:
        used: machines whose sums are taken.
        sums: what is written, row after row: with a matrix, the known blocks are taken away from
            the used sums; without, each is a lost slab (zigzag decoding).
        target: where.
        lost: slabs of the lost blocks.
        matrix: from the used sums to them, float64; None where there is none.
    """

    used: tuple[int, ...]
    sums: Sums
    target: np.ndarray
    lost: np.ndarray
    matrix: np.ndarray | None
    _cast: dict[torch.dtype, torch.Tensor] = field(default_factory=dict)

    def solve(self, table: torch.Tensor) -> None:
        """Write the lost blocks into their places.

        Args:
            table: (slabs, width).
        """
        self.sums.write(table, table, self.target, add=self.matrix is not None)
        if self.matrix is None:
            return
        whole = not table.dtype.is_floating_point
        dtype = torch.float64 if whole else table.dtype
        if dtype not in self._cast:
            self._cast[dtype] = torch.from_numpy(self.matrix).to(dtype)
        rest = table[int(self.target[0]) :]
        # With out=, since autocast would multiply in half precision.
        found = torch.mm(self._cast[dtype], rest.to(dtype), out=rest.new_empty(0, dtype=dtype))
        q = len(self.lost) // len(self.used)
        for i, begin in enumerate(self.lost[::q].tolist()):
            part = found[i * q : (i + 1) * q]
            table[begin : begin + q] = _whole(part, rest, self.matrix) if whole else part


def _whole(found: torch.Tensor, flat: torch.Tensor, matrix: np.ndarray) -> torch.Tensor:
    """Integers again, or an error: never a number that is off by one."""
    reach = float(np.abs(matrix).sum(axis=1).max()) * float(flat.double().abs().max())
    if reach > 2.0**50 or float((found - found.round()).abs().max()) > 0.25:
        raise ThinwireError(
            "the answers' integers are too large to be decoded exactly by this code; "
            "code 'sazd' decodes integers of any size"
        )
    return found.round().to(flat.dtype)


def _used(lost: Sequence[int], coded: Sequence[int]) -> tuple[int, ...]:
    """As many machines as blocks are lost; such that follow each other, if there are: the others'
    sums may have roots that let errors grow."""
    size = len(lost)
    windows = [tuple(coded[i : i + size]) for i in range(len(coded) - size + 1)]
    return next((w for w in windows if w[-1] - w[0] == size - 1), windows[0])


def _solver(layout: Layout, lost: tuple[int, ...], used: tuple[int, ...]) -> Solver:
    slabs = _slabs(layout, lost)
    if _solution(layout, lost, used).zigzag:
        sums, target = _zigzag(layout, lost, used)
        return Solver(used=used, sums=sums, target=target, lost=slabs, matrix=None)
    whole = stacked([layout.sums[w] for w in used])
    begin = layout.k * layout.q
    return Solver(
        used=used,
        sums=_without(whole, slabs),
        target=np.arange(begin, begin + len(whole)),
        lost=slabs,
        matrix=_inverse(whole.dense(slabs)),
    )


def _slabs(layout: Layout, blocks: tuple[int, ...]) -> np.ndarray:
    return np.concatenate([np.arange(j * layout.q, (j + 1) * layout.q) for j in blocks])


def _solution(layout: Layout, lost: tuple[int, ...], used: tuple[int, ...]) -> _Solution:
    key: Any = lost, used
    if layout.shift is not None and layout.sign is not None:
        shift = layout.shift[np.ix_(used, lost)]
        shift = shift - shift.min(axis=1, keepdims=True)
        key = shift.tobytes(), layout.sign[np.ix_(used, lost)].tobytes()
    if key not in layout._solutions:
        layout._solutions[key] = _solved(layout, lost, used)
    return layout._solutions[key]


def _solved(layout: Layout, lost: tuple[int, ...], used: tuple[int, ...]) -> _Solution:
    sums, slabs = [layout.sums[w] for w in used], _slabs(layout, lost)
    scale = np.concatenate([np.full(len(s), s.norm / math.sqrt(layout.k)) for s in sums])
    gain = math.inf
    if layout.shift is not None:
        program, target = _zigzag(layout, lost, used)
        blocks = torch.zeros(layout.k * layout.q, len(scale), dtype=torch.float64, device="cpu")
        table = torch.cat([blocks, torch.eye(len(scale), dtype=torch.float64, device="cpu")])
        program.write(table, table, target)
        gain = _gain(table.numpy()[slabs], scale)
        if gain <= layout.guard:
            return _Solution(True, gain)
    by_squares = _gain(_inverse(stacked(sums).dense(slabs)), scale)
    if layout.shift is not None and gain <= by_squares:
        return _Solution(True, gain)
    return _Solution(False, by_squares)


def _zigzag(
    layout: Layout, lost: tuple[int, ...], used: tuple[int, ...]
) -> tuple[Sums, np.ndarray]:
    """Each step as a sum over the table: a slab is one of a used sum, less that sum's others."""
    assert layout.shift is not None
    assert layout.sign is not None
    q, rows, target = layout.q, [], []
    begins = layout.k * q + np.cumsum([0, *(len(layout.sums[w]) for w in used)])
    within = layout.shift[np.ix_(used, lost)]
    within = within - within.min(axis=1, keepdims=True)
    for at, slab, i in _steps(within, q, layout.two_sided and len(lost) > 1).tolist():
        machine, block = used[i], lost[at]
        shift, sign = layout.shift[machine].tolist(), layout.sign[machine].tolist()
        place, own = slab + shift[block], sign[block]
        others = [(j, place - shift[j]) for j in range(layout.k) if j != block]
        terms = [(j * q + r, -float(own * sign[j])) for j, r in others if 0 <= r < q]
        rows.append([(int(begins[i]) + place, float(own)), *terms])
        target.append(block * q + slab)
    return Sums.of(rows), np.array(target, np.int64)


def _inverse(sums: np.ndarray) -> np.ndarray:
    """The inverse; of more sums than unknown slabs, that of least squares."""
    if sums.shape[0] != sums.shape[1]:
        return np.linalg.pinv(sums)
    try:
        return np.linalg.inv(sums)
    except np.linalg.LinAlgError:
        return np.full_like(sums, np.nan)


def _gain(matrix: np.ndarray, scale: np.ndarray) -> float:
    with np.errstate(all="ignore"):
        gain = float(np.sqrt(((matrix * scale) ** 2).sum(axis=1)).max())
    return gain if math.isfinite(gain) else math.inf


def _without(sums: Sums, columns: np.ndarray) -> Sums:
    """What takes all other terms away."""
    kept = ~np.isin(sums.slab, columns)
    before = np.concatenate([[0], np.cumsum(kept)])
    return Sums(before[sums.start].astype(np.int64), sums.slab[kept], -sums.weight[kept])


def _steps(shift: np.ndarray, q: int, two_sided: bool) -> np.ndarray:
    """The order of zigzag decoding, for shifts whose differences rise from row to row: block j is
    always read from the same sum, and begins when the blocks beside it have come far enough."""
    size = shift.shape[1]
    begins = _begins(shift)
    total = q + int(begins.max())
    half = -(-total // 2) if two_sided else total
    steps = [
        (j, t - begins[j], size - 1 - j)
        for t in range(half)
        for j in range(size - 1, -1, -1)
        if 0 <= t - begins[j] < q
    ]
    # The rest from the other end: the same sums upside down, with the blocks in reverse.
    left = [q - min(max(half - begins[j], 0), q) for j in range(size)]
    mirrored = (shift.max(axis=1, keepdims=True) - shift)[:, ::-1]
    begins = _begins(mirrored)
    steps += [
        (size - 1 - c, q - 1 - (t - begins[c]), size - 1 - c)
        for t in range(q + int(begins.max()))
        for c in range(size - 1, -1, -1)
        if 0 <= t - begins[c] < left[size - 1 - c]
    ]
    return np.array(steps, np.int64).reshape(-1, 3)


def _begins(shift: np.ndarray) -> np.ndarray:
    """When each block begins, in slabs."""
    size = shift.shape[1]
    begins = np.zeros(size, np.int64)
    for j in range(size - 1):
        row = size - 1 - j
        begins[j + 1] = begins[j] + shift[row, j + 1] - shift[row, j]
    return begins - begins.min()

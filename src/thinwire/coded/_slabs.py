"""Sums of slabs: by compiled loops, or by torch where numba does not work."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from types import ModuleType

import numpy as np
import torch

from thinwire._base.compiling import load_kernels
from thinwire.errors import InputError


def _kernels() -> ModuleType | None:
    return load_kernels("thinwire.coded._numba")


@dataclass(frozen=True, eq=False, repr=False)
class Sums:
    """Rows that are weighted sums of slabs: a sparse matrix, row by row.

    Args:
        start: (rows + 1,) where each row's terms begin.
        slab: of each term, the slab it takes.
        weight: of each term.
    """

    start: np.ndarray
    slab: np.ndarray
    weight: np.ndarray
    _cast: dict[torch.dtype, np.ndarray] = field(default_factory=dict)

    @staticmethod
    def of(rows: list[list[tuple[int, float]]]) -> Sums:
        """From the terms (slab, weight) of each row."""
        start = np.cumsum([0, *map(len, rows)]).astype(np.int64)
        terms = [term for row in rows for term in row]
        slab = np.array([slab for slab, _ in terms], np.int64)
        return Sums(start, slab, np.array([weight for _, weight in terms], np.float64))

    def __len__(self) -> int:
        return len(self.start) - 1

    def rows(self) -> Iterator[list[tuple[int, float]]]:
        """The terms of each row, as `of` takes them."""
        terms = list(zip(self.slab.tolist(), self.weight.tolist(), strict=True))
        for begin, end in itertools.pairwise(self.start.tolist()):
            yield terms[begin:end]

    @property
    def norm(self) -> float:
        """The largest 2-norm of a row: how much larger than a plain row's its rounding errors."""
        squares = np.concatenate([[0.0], np.cumsum(self.weight**2)])
        return float(np.sqrt(np.diff(squares[self.start]).max()))

    def dense(self, columns: np.ndarray) -> np.ndarray:
        """The matrix, only the columns of these slabs."""
        where = np.full(int(max(self.slab.max(initial=0), columns.max(initial=0))) + 1, -1)
        where[columns] = np.arange(len(columns))
        found = np.zeros((len(self), len(columns)))
        row = np.repeat(np.arange(len(self)), np.diff(self.start))
        kept = where[self.slab] >= 0
        np.add.at(found, (row[kept], where[self.slab[kept]]), self.weight[kept])
        return found

    def write(
        self, out: torch.Tensor, source: torch.Tensor, target: np.ndarray, *, add: bool = False
    ) -> None:
        """Put the sums of the source's rows into rows of out, or add them there.

        Row after row: where out is the source, a sum may take what an earlier one has made.

        Args:
            out: (slabs, width), contiguous, in main memory; changed in place.
            source: likewise, of the same width.
            target: of each sum, the row of out.
            add: to what is there.
        """
        weight = self._cast.get(out.dtype)
        if weight is None:
            weight = torch.from_numpy(self.weight).to(out.dtype).numpy()
            if not out.is_floating_point() and (weight != self.weight).any():
                raise InputError(
                    "this code multiplies by fractions, so it can't code integers; take "
                    "'circular' or 'sazd'"
                )
            self._cast[out.dtype] = weight
        kernels = _kernels()
        if kernels is not None:
            start, slab = self.start, self.slab
            kernels.sum_slabs(start, slab, weight, target, add, source.numpy(), out.numpy())
            return
        for row, begin, end in zip(target, self.start[:-1], self.start[1:], strict=True):
            taken = source[torch.from_numpy(self.slab[begin:end])]
            total = (taken * torch.from_numpy(weight[begin:end])[:, None]).sum(0, dtype=out.dtype)
            out[int(row)] = out[int(row)] + total if add else total


def stacked(sums: list[Sums]) -> Sums:
    """Several, one below the other."""
    lengths = np.cumsum([0, *(len(part.slab) for part in sums)])
    starts = [part.start[:-1] + begin for part, begin in zip(sums, lengths, strict=False)]
    return Sums(
        np.concatenate([*starts, lengths[-1:]]).astype(np.int64),
        np.concatenate([part.slab for part in sums]),
        np.concatenate([part.weight for part in sums]),
    )

"""The part of a grid of parameters that CI runs. It is always the same.

`.ci/run` sets `SPARSE_GRIDS=1`. Without that variable, every grid is whole.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import TypeVar

Case = TypeVar("Case")


def covering(cases: Sequence[Case], values_of: Callable[[Case], Iterable[Hashable]]) -> list[Case]:
    """Few cases, among which each value of each parameter keeps at least a third of its own."""
    if not _is_sparse():
        return list(cases)
    left = {index: list(enumerate(values_of(case))) for index, case in enumerate(cases)}
    total = Counter(value for values in left.values() for value in values)
    taken: Counter[Hashable] = Counter()

    def is_lacking(value: Hashable) -> bool:
        return 3 * taken[value] < total[value]

    def merit(index: int) -> tuple[int, int]:
        values = left[index]
        return sum(map(is_lacking, values)), -sum(taken[value] for value in values)

    while any(map(is_lacking, total)):
        taken.update(left.pop(max(left, key=merit)))
    return [case for index, case in enumerate(cases) if index not in left]


def thinned(cases: Sequence[Case], values_of: Callable[[Case], Iterable[Hashable]]) -> list[Case]:
    """`covering` for a grid. A plain list has each value only once, and gives every third."""
    kept = covering(cases, values_of)
    if _is_sparse() and len(kept) == len(cases):
        return kept[::3]
    return kept


def _is_sparse() -> bool:
    return os.environ.get("SPARSE_GRIDS") == "1"


def paired_with(column: Hashable, columns: Sequence[Hashable], rows: Sequence[Case]) -> list[Case]:
    """The rows that one column of a grid runs, for a test that goes through them itself."""
    cells = [(row, other) for row in range(len(rows)) for other in columns]
    return [rows[row] for row, other in covering(cells, tuple) if other == column]

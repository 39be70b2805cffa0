"""The survivors take over a lost rank's samples, in larger batches.

Each keeps its own samples of a row, and adds a fixed part of the lost rank's. So the ranks needn't
agree on the row with which that begins. Each begins with the next one that its loader draws, and no
sample comes twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

import torch

from thinwire.loop.batches._loss_kind import LossKind
from thinwire.loop.batches._passes import Row

_COMPARED = 32
"""Batches before and after a takeover whose losses are compared. The loss falls meanwhile."""


def taken_over(batches: Sequence[Sequence[Any]], lost: Sequence[int]) -> list[list[Any]]:
    """Every rank's samples of a row, once the lost ranks' are divided in proportion to the others'.
    Even sizes stay even.

    Args:
        batches: every rank's samples before any loss.
        lost: the lost ranks, in the order of their loss.

    >>> ["".join(batch) for batch in taken_over(["abcdef", "gh", "ijklmnop"], [2])]
    ['abcdefijklmn', 'ghop', '']
    """
    result = [list(batch) for batch in batches]
    unit = 1 if any(len(batch) % 2 for batch in batches) else 2
    for rank in lost:
        left, result[rank] = result[rank], []
        sizes = [len(batch) for batch in result]
        start = 0
        for other, batch in enumerate(result):
            stop = unit * round(len(left) // unit * sum(sizes[: other + 1]) / sum(sizes))
            batch.extend(left[start:stop])
            start = stop
    return result


class GrownLoss:
    """Whether this rank's loss has grown with its batch at a takeover, and so is a sum. Unequal
    batches may not have shown that before, and a last survivor has no rank to compare with."""

    def __init__(self) -> None:
        self._kind = LossKind()
        self._before: deque[tuple[int, torch.Tensor]] = deque(maxlen=_COMPARED)
        self._last: Row | None = None

    @property
    def is_sum(self) -> bool:
        """False while that is unclear, since most losses are means."""
        return self._kind.kind == "sum"

    def add(self, row: Row, rank: int, loss: torch.Tensor) -> None:
        """A backward pass on this row has had this loss. After a takeover it waits for a GPU."""
        if row is self._last or not row.is_full:
            return
        self._last = row
        if not row.is_taken_over:
            self._before.append((row.sizes[rank], loss))
        elif self._before and self._kind.kind is None:
            size, earlier = self._before.pop()  # the nearest in time first
            self._kind.add([size, row.sizes[rank]], [abs(float(earlier)), abs(float(loss))])

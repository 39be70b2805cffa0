"""The survivors take over a lost rank's samples, in larger batches.

Each keeps its own samples of a global batch, and adds a fixed part of the lost rank's. So the ranks
needn't agree on the batch with which that begins. Each begins with the next one that its loader
draws, and no sample comes twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

import torch

from thinwire._backend.estimates import Total
from thinwire.loop.batches._loss_kind import LossKind
from thinwire.loop.batches._passes import GlobalBatch

_COMPARED = 32
"""Batches before and after a takeover whose losses are compared. The loss falls meanwhile."""

_KEPT_TOTALS = 16
"""The script's last estimated sums, among which its loss's divisor is looked for."""


def taken_over(batches: Sequence[Sequence[Any]], lost: Sequence[int]) -> list[list[Any]]:
    """Every rank's samples of a global batch, once the lost ranks' are divided in proportion to the
    others'. Even sizes stay even.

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
    """How this rank's loss has changed at a takeover. A last survivor has no rank to compare with.

    A sum grows with the batch, which unequal batches may not have shown before. But a sum that the
    script divides by all ranks' tokens shrinks again, since that count now has the lost rank's
    tokens twice: in the survivors' batches, and in the estimate that stands in for the lost rank.
    """

    def __init__(self) -> None:
        self._by_size = LossKind()
        self._by_divisor = LossKind()
        self._before: deque[tuple[int, torch.Tensor]] = deque(maxlen=_COMPARED)
        self._last: GlobalBatch | None = None
        self._totals: deque[tuple[int, Total]] = deque(maxlen=_KEPT_TOTALS)
        self._divisor: Total | None = None

    @property
    def is_sum(self) -> bool:
        """False while that is unclear, since most losses are means."""
        return self._by_size.kind == "sum"

    @property
    def divided_by(self) -> float:
        """The factor by which an estimate has made a summed loss too small; 1 if none has.

        The losses show whether the script divides by the estimate. Until they do, a count is taken
        for a divisor, and any other total for a logged one.
        """
        if self._divisor is None:
            return 1.0
        kind = self._by_divisor.kind
        divides = self._divisor.is_count if kind is None else kind == "sum"
        return self._divisor.excess if divides else 1.0

    def on_total(self, total: Total, num_requests: int) -> None:
        """The script has got an estimate, after so many requests for a batch. Any thread calls."""
        self._totals.append((num_requests, total))

    def before_backward(self, num_requests: int) -> None:
        """Only a total from after the last request for a batch can be that of the batch."""
        totals = [total for number, total in self._totals.copy() if number == num_requests]
        if totals:
            self._divisor = max(totals, key=lambda total: total.is_count)

    def add(self, global_batch: GlobalBatch, rank: int, loss: torch.Tensor) -> None:
        """A backward pass on this batch has had this loss. After a takeover it waits for a GPU."""
        if global_batch is self._last or not global_batch.is_full:
            return
        self._last = global_batch
        if global_batch.is_taken_over:
            self._compare(global_batch.sizes[rank], loss)
        elif self._divisor is None:  # or else an estimate may have changed this loss already
            self._before.append((global_batch.sizes[rank], loss))

    def _compare(self, size: int, loss: torch.Tensor) -> None:
        asks_size = self._by_size.kind is None
        divisor = self._divisor if self._by_divisor.kind is None else None
        if not self._before or not (asks_size or divisor):
            return
        earlier_size, earlier_loss = self._before.pop()  # the nearest in time first
        earlier = abs(float(earlier_loss))
        now = abs(float(loss))
        if asks_size:
            self._by_size.add([earlier_size, size], [earlier, now])
        if divisor is not None:
            # A sample's loss has stayed as a mean's would, or has shrunk with the given "sizes".
            self._by_divisor.add([divisor.excess, 1.0], [earlier / earlier_size, now / size])

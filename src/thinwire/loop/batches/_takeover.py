"""The survivors take over a lost rank's samples, in larger batches.

Each keeps its own samples of a global batch, and adds a fixed part of the lost rank's. So the ranks
needn't agree on the batch with which that begins. Each begins with the next one that its loader
draws, and no sample comes twice.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Sequence
from typing import Any

import torch

from thinwire._base.ring import Ring
from thinwire.loop.batches._loss_kind import LossKind
from thinwire.loop.batches._passes import GlobalBatch

_COMPARED = 32
"""Batches before and after a takeover whose losses are compared. The loss falls meanwhile."""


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


def why_no_room(sizes: Sequence[int], lost: Sequence[int], largest: Sequence[float]) -> str:
    """Why a survivor's GPU can't take over its part of the lost ranks' samples; "" if all can.

    Args:
        sizes: every rank's batch before any loss.
        lost: the lost ranks, in the order of their loss.
        largest: every rank's largest batch; see `_room.py`.

    >>> why_no_room([8, 8, 8], [1], [16, 0, 12]), why_no_room([8, 8, 8], [1, 2], [16, 0, 12])
    ('', "rank 0's GPU may have no room for a batch of 24")
    """
    batches = taken_over([range(size) for size in sizes], lost)
    for rank, batch in enumerate(batches):
        if len(batch) > max(largest[rank], sizes[rank]):
            return f"rank {rank}'s GPU may have no room for a batch of {len(batch)}"
    return ""


class GrownLoss:
    """Whether this rank's loss has grown at a takeover, as a sum does. With equal batches that
    hasn't shown before, and a last survivor has no rank to compare with.

    A sum that the script divides by all ranks' tokens grows too, since that count stays the same.

    Args:
        known: what unequal batches have shown.

    Attributes:
        has_trainers_divisor: whether Transformers' Trainer divides the loss by all ranks' labels.
            In that count the survivors' mean stands for a lost rank, so the loss needs no weight.
    """

    def __init__(self, known: LossKind):
        self.has_trainers_divisor = False
        self._known = known
        self._by_size = LossKind()
        self._sizes_before: deque[int] = deque(maxlen=_COMPARED)
        self._losses_before = Ring(_COMPARED)
        self._last: GlobalBatch | None = None
        self._counted_at: int | None = None
        self._has_divisor = False
        self._largest_before = 0.0
        # The losses since the takeover: as they are, and as a mean and a sum would have them.
        self._losses: list[float] = []
        self._if_mean = 0.0
        self._if_sum = 0.0

    @property
    def is_sum(self) -> bool:
        """The verdict needs five or more batches, whose steps must have the right size too."""
        if kind := self._known.kind or self._by_size.kind:
            return kind == "sum"
        if not self._losses:
            return self._has_divisor
        is_nearer = sum(self._losses) ** 2 > self._if_mean * self._if_sum
        # Most losses are means, and one batch's may be twice as large by chance.
        return is_nearer and (self._has_divisor or min(self._losses) > self._largest_before)

    def on_count(self, num_requests: int) -> None:
        """The script has summed a count, after so many requests for a batch. Any thread calls."""
        self._counted_at = num_requests

    def before_backward(self, num_requests: int) -> None:
        """Only a count from after the last request for a batch can divide that batch's loss."""
        self._has_divisor |= self._counted_at == num_requests

    def add(self, global_batch: GlobalBatch, rank: int, loss: torch.Tensor) -> None:
        """A backward pass on this batch has had this loss. After a takeover it waits for a GPU."""
        if global_batch is self._last or not global_batch.is_full:
            return
        self._last = global_batch
        if not (global_batch.is_taken_over or self._losses):
            self._sizes_before.append(global_batch.sizes[rank])
            self._losses_before.add(loss.reshape(()))
        elif global_batch.is_taken_over and self._sizes_before and self._by_size.kind is None:
            self._compare(global_batch.sizes[rank], abs(float(loss)))

    def _compare(self, size: int, loss: float) -> None:
        before = self._losses_before.last(_COMPARED).abs().tolist()
        self._largest_before = max(before)
        earlier_size = self._sizes_before.pop()  # the nearest in time first
        earlier = before[len(self._sizes_before)]
        self._by_size.add([earlier_size, size], [earlier, loss])
        self._losses.append(loss)
        self._if_mean += earlier
        self._if_sum += earlier * size / earlier_size


grown_losses: weakref.WeakKeyDictionary[torch.nn.Module, GrownLoss] = weakref.WeakKeyDictionary()
"""By the model inside DDP's wrapper, if its batches could be taken over."""

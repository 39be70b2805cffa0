"""How many samples of a global batch each rank gets. All ranks compute this alike."""

from __future__ import annotations

import functools
import heapq
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

Sizes: TypeAlias = tuple[int, ...]
"""The samples of each rank in one batch."""

UNEVEN = 1.1
"""The speed-up that unequal batches must promise before they are tried at all."""

LEAST_GAIN = 1.05
"""The same for each later change. cuDNN and `torch.compile` pay for every new shape."""

_KEPT = 0.97
"""A change stays if it has brought the slowest rank's time below this part of what it was."""

_SLOWED = 1.2
"""The factor by which a rank's time must change before a change that gained nothing is repeated."""

_PATIENCE = 16
"""Meetings after which it is repeated anyway, since noise may have hidden its gain. They double."""

_NUM_VALUES = 16
"""A large batch moves in sixteenths, so that its sizes take few values."""


class Timing(NamedTuple):
    """A rank's seconds for a step: the least of its last steps, and the usual."""

    least: float
    usual: float


@dataclass(frozen=True, kw_only=True)
class Limits:
    """The sizes that the ranks' batches may have.

    Args:
        batch: the script's batch size.
        least: the smallest size.
        most: each rank's largest size, as its memory allows.
    """

    batch: int
    least: int
    most: Sequence[float]

    @property
    def unit(self) -> int:
        """All sizes are multiples of this. Even sizes stay even, as mixup needs."""
        if self.batch % 2:
            return 1
        unit = 2
        while self.batch % (2 * unit) == 0 and 2 * unit * _NUM_VALUES <= self.batch:
            unit *= 2
        return unit


def divide(
    batch: int, speeds: Sequence[float], unit: int, least: int, most: Sequence[float]
) -> Sizes:
    """The sizes with which the slowest rank ends soonest, if times are proportional to sizes.

    Args:
        batch: the mean of the sizes, a multiple of `unit`.
        speeds: each rank's samples in a given time.
        unit: all sizes are multiples of it.
        least: the smallest size, if `batch` isn't smaller.
        most: each rank's largest size, at least `batch`.

    >>> divide(16, [24, 23, 11, 6], 2, 1, [math.inf] * 4), divide(32, [3, 1], 2, 1, [40, 32])
    ((24, 24, 10, 6), (40, 24))
    """
    sizes = [min(unit * math.ceil(least / unit), batch)] * len(speeds)
    ends = [((sizes[rank] + unit) / speed, rank) for rank, speed in enumerate(speeds)]
    heapq.heapify(ends)
    left = batch * len(speeds) - sum(sizes)
    while left:
        _, rank = heapq.heappop(ends)
        if sizes[rank] + unit <= most[rank]:
            sizes[rank] += unit
            left -= unit
            heapq.heappush(ends, ((sizes[rank] + unit) / speeds[rank], rank))
    return tuple(sizes)


@functools.lru_cache(maxsize=64)
def in_proportion(batch: int, parts: tuple[float, ...], least: int) -> Sizes:
    """The sizes for fixed parts, or for a short batch. Even sizes stay even where they can differ.

    >>> in_proportion(32, (3, 1), 1), in_proportion(5, (48, 16), 1), in_proportion(2, (3, 1), 1)
    ((48, 16), (8, 2), (3, 1))
    """
    unit = 2 if batch % 2 == 0 and batch > 2 else 1
    return divide(batch, parts, unit, least, [math.inf] * len(parts))


class ShareRule:
    """Follows the ranks' times. A change stays only if it has shortened the slowest rank's step.

    A step's time is taken as proportional to its batch. Where a part of it is fixed, one change
    does too little, and the next one does the rest.

    Args:
        batch: the script's batch size.
        num_ranks: the number of ranks.
        least_saving: seconds by which a step must be expected to get shorter.

    Attributes:
        equal: the sizes under DDP.
        sizes: those that hold now.
    """

    def __init__(self, batch: int, num_ranks: int, least_saving: float):
        self.equal: Sizes = (batch,) * num_ranks
        self.sizes = self.equal
        self._least_saving = least_saving
        self._on_trial: tuple[Sizes, Sequence[Timing]] | None = None
        self._in_vain: Sequence[Timing] | None = None  # the times before a change without a gain
        self._patience = _PATIENCE
        self._waited = 0

    def best(self, timings: Sequence[Timing], limits: Limits) -> Sizes:
        """The sizes that promise the shortest step. Equal ones win if they promise nearly that."""
        speeds = [size / timing.usual for size, timing in zip(self.sizes, timings, strict=True)]
        sizes = divide(limits.batch, speeds, limits.unit, limits.least, limits.most)
        if self._expected(self.equal, timings) <= LEAST_GAIN * self._expected(sizes, timings):
            return self.equal
        return sizes

    def gain(self, sizes: Sizes, timings: Sequence[Timing]) -> float:
        """The speed-up that these sizes promise, by the ranks' best steps. A rank that is slow only
        now and then, as on a busy machine, promises none."""
        now = max(timing.least for timing in timings)
        expected = self._expected(sizes, [Timing(least, least) for least, _ in timings])
        return now / expected if now - expected >= self._least_saving else 1.0

    def follow(self, timings: Sequence[Timing], limits: Limits) -> None:
        """Take in the times that the present sizes have had, and change the sizes if that pays."""
        now = max(timing.usual for timing in timings)
        if self._on_trial is not None and not self._judge(*self._on_trial, timings):
            return
        self._waited += 1
        if self._in_vain is not None and self._waited > self._patience:
            self._in_vain = None
            self._patience *= 2
        sizes = self.best(timings, limits)
        fits = all(size <= most for size, most in zip(self.sizes, limits.most, strict=True))
        if not fits or (sizes == self.equal and self._expected(sizes, timings) <= now):
            self.sizes = sizes
        elif self.gain(sizes, timings) >= LEAST_GAIN and not self._was_in_vain(timings):
            self.change(sizes, timings)

    def change(self, sizes: Sizes, timings: Sequence[Timing]) -> None:
        """Try other sizes. `follow` takes them back unless they beat these times."""
        self._on_trial = self.sizes, timings
        self._in_vain = None
        self.sizes = sizes

    def _judge(self, sizes: Sizes, before: Sequence[Timing], timings: Sequence[Timing]) -> bool:
        """Whether the last change has paid. The best steps tell, since noise only adds time."""
        self._on_trial = None
        ratio = max(timing.least for timing in timings) / max(timing.least for timing in before)
        if ratio <= _KEPT:
            return True
        self._waited = 0
        self._in_vain = timings
        # Between two unequal divisions that are about as fast, going back would be one more change.
        if sizes == self.equal or ratio > 1 / _KEPT:
            self.sizes = sizes
            self._in_vain = before
        return False

    def _expected(self, sizes: Sizes, timings: Sequence[Timing]) -> float:
        ranks = zip(timings, sizes, self.sizes, strict=True)
        return max(timing.usual * new / old for timing, new, old in ranks)

    def _was_in_vain(self, timings: Sequence[Timing]) -> bool:
        if self._in_vain is None:
            return False
        pairs = zip(timings, self._in_vain, strict=True)
        return all(1 / _SLOWED < now.usual / then.usual < _SLOWED for now, then in pairs)

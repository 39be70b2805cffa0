"""How many samples of a global batch each rank gets. All ranks compute this alike."""

from __future__ import annotations

import functools
import heapq
import math
import statistics
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

Sizes: TypeAlias = tuple[int, ...]
"""The samples of each rank in one batch."""

UNEVEN = 1.1
"""The speed-up that unequal batches must promise before they are tried at all."""

LEAST_GAIN = 1.05
"""The same for each later change. cuDNN and `torch.compile` pay for every new shape."""

_KEPT = 0.97
"""A division is faster than another if its slowest rank needs less than this part of the time."""

_SLOWED = 1.2
"""The factor by which a rank's time must change before a change that gained nothing is repeated."""

_PATIENCE = 16
"""Meetings after which it is repeated anyway, since noise may have hidden its gain. They double."""

_SHORTEST_PAUSE, _LONGEST_PAUSE = 2, 512
"""Meetings before a probe. They double with each row of probes, and begin anew when other sizes are
kept. So probes take a small part of a long training, and still notice a late change."""

_REMEMBERED = 8
"""Meetings whose times a probe is compared with. A single one may have been disturbed."""

_RESPONSE = 0.25
"""A rank's time follows its batch if it grows at least with this power of the size."""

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


def _more_equal(sizes: Sizes, limits: Limits, held: Collection[int]) -> Sizes:
    """The sizes with half of their range, by moving samples from large batches to small ones.

    Args:
        sizes: each rank's samples.
        limits: those of the new sizes.
        held: the ranks that get no further samples.

    >>> limits = Limits(batch=32, least=1, most=[math.inf] * 3)
    >>> _more_equal((56, 32, 8), limits, ()), _more_equal((56, 32, 8), limits, [2])
    ((44, 32, 20), (50, 38, 8))
    """
    new = list(sizes)
    unit = limits.unit
    takers = [rank for rank in range(len(new)) if rank not in held]
    goal = None
    while takers := [rank for rank in takers if new[rank] + unit <= limits.most[rank]]:
        giver = new.index(max(new))
        taker = min(takers, key=new.__getitem__)
        difference = new[giver] - new[taker]
        if goal is None:
            goal = max(difference / 2, unit)
        if difference <= goal:
            break
        new[giver] -= unit
        new[taker] += unit
    return tuple(new)


def _inequality(sizes: Sizes) -> int:
    return sum(size * size for size in sizes)


def _best_step(timings: Sequence[Timing]) -> float:
    """That of the slowest rank. Divisions are compared by it, since noise only adds time."""
    return max(timing.least for timing in timings)


def _are_alike(timings: Sequence[Timing], earlier: Sequence[Timing] | None) -> bool:
    if earlier is None:
        return False
    pairs = zip(timings, earlier, strict=True)
    return all(1 / _SLOWED < now.usual / then.usual < _SLOWED for now, then in pairs)


class _Change(NamedTuple):
    """A change that promises a gain, with the sizes before it and their times."""

    sizes: Sizes
    timings: Sequence[Timing]


class _Probe(NamedTuple):
    """A try of more equal sizes, which promises nothing.

    Attributes:
        sizes: those that hold again if it fails.
        longest: the seconds that a step may take. All probes in a row have the same, so that their
            small losses don't add up.
        held: the ranks that an earlier probe of this row has made too slow.
    """

    sizes: Sizes
    longest: float
    held: tuple[int, ...] = ()


class ShareRule:
    """Follows the ranks' times. Of two divisions that are equally fast, the more equal one wins.

    A step's time is taken as proportional to its batch. Where a part of it is fixed, one change
    does too little, and the next one does the rest.

    Where all of it is fixed, as on a GPU that waits for its launches, that model never leads back
    from sizes that noise or a passing load has brought about. So while the times give reason to
    doubt it, the rule now and then *probes* more equal sizes, and goes on while they are no slower.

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
        self._on_trial: _Change | _Probe | None = None
        self._in_vain: Sequence[Timing] | None = None  # the times before a change without a gain
        self._patience = _PATIENCE
        self._waited = 0
        # The times after the last change that paid, if they bore the model out. While they hold,
        # the sizes need no probe.
        self._proven: Sequence[Timing] | None = None
        self._recent: deque[tuple[Sizes, float]] = deque(maxlen=_REMEMBERED)
        self._probe_pause = _SHORTEST_PAUSE
        self._since_probe = 0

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
        now = _best_step(timings)
        expected = self._expected(sizes, [Timing(least, least) for least, _ in timings])
        return now / expected if now - expected >= self._least_saving else 1.0

    def follow(self, timings: Sequence[Timing], limits: Limits) -> None:
        """Take in the times that the present sizes have had, and change the sizes if that pays."""
        now = max(timing.usual for timing in timings)
        self._recent.append((self.sizes, _best_step(timings)))
        trial, self._on_trial = self._on_trial, None
        if isinstance(trial, _Probe):
            self._judge_probe(trial, timings, limits)
            return
        if trial is not None and not self._judge_change(trial, timings):
            return
        self._waited += 1
        self._since_probe = 0 if self.sizes == self.equal else self._since_probe + 1
        if self._in_vain is not None and self._waited > self._patience:
            self._in_vain = None
            self._patience *= 2
        sizes = self.best(timings, limits)
        fits = all(size <= most for size, most in zip(self.sizes, limits.most, strict=True))
        if not fits or (sizes == self.equal and self._expected(sizes, timings) <= now):
            self.sizes = sizes
            return
        promises = self.gain(sizes, timings) >= LEAST_GAIN and not _are_alike(
            timings, self._in_vain
        )
        is_due = self._since_probe > self._probe_pause and not _are_alike(timings, self._proven)
        # Sizes that may stem from noise are probed first, or one lucky change would follow another.
        if is_due and (self._proven is None or not promises):
            usual = statistics.median(time for then, time in self._recent if then == self.sizes)
            self._probe(_Probe(self.sizes, min(usual, _best_step(timings)) / _KEPT), limits)
        elif promises:
            self.change(sizes, timings)

    def change(self, sizes: Sizes, timings: Sequence[Timing]) -> None:
        """Try other sizes. `follow` takes them back unless they beat these times, or are more equal
        and as fast."""
        self._on_trial = _Change(self.sizes, timings)
        self._in_vain = None
        self.sizes = sizes

    def _judge_change(self, change: _Change, timings: Sequence[Timing]) -> bool:
        """Whether it has paid."""
        ratio = _best_step(timings) / _best_step(change.timings)
        if ratio <= _KEPT:
            self._proven = timings if self._have_followed(change, timings) else None
            self._probe_pause = _SHORTEST_PAUSE  # the gain may have been luck
            self._since_probe = 0
            return True
        self._waited = 0
        if ratio <= 1 / _KEPT and _inequality(self.sizes) < _inequality(change.sizes):
            self._in_vain = timings
        else:
            self.sizes = change.sizes
            self._in_vain = change.timings
        return False

    def _have_followed(self, change: _Change, timings: Sequence[Timing]) -> bool:
        """Whether each rank's time has grown or shrunk with its batch."""
        ranks = zip(self.sizes, change.sizes, timings, change.timings, strict=True)
        for new, old, now, then in ranks:
            if new != old and math.log(now.least / then.least, new / old) < _RESPONSE:
                return False
        return True

    def _probe(self, probe: _Probe, limits: Limits) -> None:
        """Try sizes that are more equal than the probe's, or end at those if there are none."""
        self.sizes = _more_equal(probe.sizes, limits, probe.held)
        if self.sizes != probe.sizes:
            self._on_trial = probe
        else:
            self._probe_pause = min(2 * self._probe_pause, _LONGEST_PAUSE)
            self._since_probe = 0

    def _judge_probe(self, probe: _Probe, timings: Sequence[Timing], limits: Limits) -> None:
        slow = [rank for rank, timing in enumerate(timings) if timing.least > probe.longest]
        if not slow:
            self._proven = None
            self._probe_pause = _SHORTEST_PAUSE
            self._probe(probe._replace(sizes=self.sizes), limits)
            return
        # The other ranks may still be levelled among themselves. If no slow one has got samples,
        # the machines were disturbed, and the row ends.
        grown = [rank for rank in slow if self.sizes[rank] > probe.sizes[rank]]
        self._probe(probe._replace(held=(*probe.held, *(grown or range(len(timings))))), limits)

    def _expected(self, sizes: Sizes, timings: Sequence[Timing]) -> float:
        ranks = zip(timings, sizes, self.sizes, strict=True)
        return max(timing.usual * new / old for timing, new, old in ranks)

"""Whether rounds harm the training: how far the ranks' models drift apart, and how steadily.

No loss is needed. Each rank tells at a review how a few sampled weights have changed in its last
round. From that all ranks estimate, alike, how far above DDP's loss such rounds will end.
`benchmarks/choosing/drift.py` measures the loss and the time with and without it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch

from thinwire.loop.core._loop import Loop
from thinwire.planner.losses import relief_by_length
from thinwire.planner.options import TOLERANCE

_SAMPLES, _FEWEST, _SHARE = 256, 32, 1 / 64
"""The most and the fewest weights that are sampled, and their largest share of all."""

_GROWTH = 0.65
"""The drift grows with this power of a round's steps: between a random walk and a straight line."""

_PRICE, _UNLIKE_PRICE, _STEPS = 18.0, 72.0, 350
"""Percent above DDP's loss for a drift of 1, with like and with unlike data. Both are fitted to
small trainings of about `_STEPS` steps."""

_PERSISTENT = 0.35
"""Over three rounds, `Drift.persistence` stayed below 0.3 with like data. It rose to 0.38 or more
where each rank had half of the classes."""

_HARMFUL = 1.5 * TOLERANCE
"""The estimate is rough, so only this price changes the method."""

SHORTEST = 4
"""Steps of the shortest round that a drift asks for."""


class Drift(NamedTuple):
    """Of one round, or a mean of several.

    Attributes:
        apart: the ranks' distance from their mean at the round's end, over the weights' size.
        persistence: the cosine between the directions in which they part in this round and in an
            earlier one. The noise of batches gives a new direction each time.
    """

    apart: float
    persistence: float

    @property
    def unlike(self) -> bool:
        """Whether each rank keeps pulling its own way, as with unlike data."""
        return self.persistence > _PERSISTENT

    def price(self, steps: int) -> float:
        """Percent above DDP's loss at which a training of so many steps is expected to end."""
        price = _UNLIKE_PRICE if self.unlike else _PRICE
        return price * self.apart / relief_by_length(steps / _STEPS)

    def harms(self, steps: int) -> bool:
        """Whether such rounds are too long for a training of so many steps."""
        return self.price(steps) > _HARMFUL

    def longest_round(self, every: int, steps: int) -> int:
        """Steps of the longest round that should end near DDP's loss, if this one had `every`.

        >>> [Drift(apart, 0.1).longest_round(32, 350) for apart in (0.05, 0.2, 0.9)]
        [109, 12, 4]
        """
        factor = (TOLERANCE / max(self.price(steps), 1e-3)) ** (1 / _GROWTH)
        return max(SHORTEST, int(every * factor))

    def over(self, factor: float) -> Drift:
        """In rounds that are so many times as long."""
        return self._replace(apart=self.apart * factor**_GROWTH)


def drift_of(
    changes: Sequence[Sequence[float]], before: Sequence[float]
) -> tuple[Drift | None, list[float]]:
    """Sums have no rounding errors here, so that unlike processors decide alike.

    Args:
        changes: each rank's `DriftMeter.read`.
        before: the direction that the last call has returned.

    Returns:
        The drift, if this round and the one before were measured, and its direction.

    >>> _, direction = drift_of([[0.5, 2, 1], [0.5, 2, -1]], [])
    >>> drift_of([[1, 0, 0], [1, 0, 0]], direction)
    (None, [])
    >>> drift, _ = drift_of([[0.5, 2, 1], [0.5, 2, -1]], direction)
    >>> round(drift.apart, 2), round(drift.persistence, 2)
    (0.35, 1.0)
    """
    if len(set(map(len, changes))) > 1 or not changes[0]:
        return None, []
    rows = [[unit * count for count in counts] for unit, *counts in changes]
    mean = [math.fsum(column) / len(rows) for column in zip(*rows, strict=True)]
    direction: list[float] = []
    for row in rows:  # a rank that has only come further than the others has not drifted
        along = _dot(row, mean) / _dot(mean, mean) if any(mean) else 0.0
        direction += [x - along * common for x, common in zip(row, mean, strict=True)]
    if not (length := math.sqrt(_dot(direction, direction))):
        return None, []
    apart, direction = length / math.sqrt(len(direction)), [x / length for x in direction]
    drift = Drift(apart, _dot(direction, before)) if len(before) == len(direction) else None
    return drift, direction


def _dot(xs: Sequence[float], ys: Sequence[float]) -> float:
    return math.fsum(x * y for x, y in zip(xs, ys, strict=True))


class DriftMeter:
    """Measures what a rank's own steps do to some weights in a round. Nothing is exchanged.

    Args:
        loop: whose method takes local steps.
    """

    def __init__(self, loop: Loop):
        self._loop = loop
        self._places = torch.empty(0, dtype=torch.int64, device="cpu")
        self._numel = self._own_steps = 0
        self._began = loop.steps
        self._first: tuple[int, torch.Tensor] | None = None
        self._last: tuple[int, torch.Tensor] | None = None

    def before_step(self) -> None:
        """Note the weights. A round's last step can't be seen, because the merge is part of it."""
        if self._loop.method.agrees_after_rounds:
            sample = self._sample(self._loop.flat.params_P.data)
            self._last = self._own_steps, sample
            self._first = self._first or self._last

    def after_step(self) -> None:
        """This rank has taken a step."""
        self._own_steps += 1

    def restart(self, steps: int) -> None:
        """Forget what was seen; so many steps of the plan are done."""
        self._first = self._last = None
        self._own_steps, self._began = 0, steps

    def read(self) -> list[float]:
        """The change in a whole round, over the weights' size: a unit, then each sampled weight's
        multiple of it, which fits into a byte. Empty if unknown. Call it at a review."""
        params = self._loop.flat.params_P.data
        change, share = self._change()
        if change is None or len(change) < _FEWEST or not share:
            return []
        size = float(torch.linalg.vector_norm(params)) / math.sqrt(len(params))
        largest = float(change.abs().max())
        if not (0 < size < math.inf and 0 < largest < math.inf):
            return []
        counts = (change / largest * 127).round().int().tolist()
        return [largest / 127 / size / share**_GROWTH, *counts]

    def _change(self) -> tuple[torch.Tensor | None, float]:
        """Of the sampled weights, and the steps that made it as a share of a round. So the
        further steps of a faster rank don't count as drift."""
        loop, method = self._loop, self._loop.method
        if method.agrees_after_rounds:
            if self._first is None or self._last is None:
                return None, 0.0
            steps = self._last[0] - self._first[0]
            return (self._last[1] - self._first[1]).cpu(), steps / method.period
        if (shared := loop.runner.global_params) is None:
            return None, 0.0
        # Fragments take turns, so the mean one has left half a round ago.
        fragments, delay = getattr(method, "fragments", 1), getattr(method, "delay", 0)
        share = (fragments - 1) / (2 * fragments) + delay / method.period
        share *= self._own_steps / max(loop.steps - self._began, 1)
        return self._sample(loop.flat.params_P.data).cpu() - self._sample(shared).cpu(), share

    def _sample(self, vector: torch.Tensor) -> torch.Tensor:
        if len(vector) != self._numel:  # at first, and when layers were unfrozen
            self._numel, count = len(vector), min(_SAMPLES, int(len(vector) * _SHARE))
            # Multiples of the golden ratio spread evenly, and follow no matrix's rows or columns.
            places = [int(i * 0.618033988749895 % 1 * self._numel) for i in range(1, count + 1)]
            self._places = torch.tensor(places, dtype=torch.int64, device=vector.device)
            self._first = None
        return vector[self._places.to(vector.device)].float()

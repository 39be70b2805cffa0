"""Whether a script's loss is a mean over its samples or a sum, from the losses of unequal batches.

Take a rank with m samples of a global batch, and one with n > m. If the loss is a sum, the first
has m / (m + n) of the two losses on average, however the samples' losses are spread. If it is a
mean, the first has about half.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Literal

_LEAST_BATCHES = 5

_KEPT_BATCHES = 128
"""A script may change its loss for a second stage, so older batches are forgotten."""

_STANDARD_ERRORS = 4.0
"""By so many the other kind must be excluded. Waiting costs little: equal weights are unbiased."""


class LossKind:
    """Collects evidence. All ranks give it the same numbers, and so reach one verdict.

    Attributes:
        kind: None while it is unclear.
    """

    def __init__(self) -> None:
        self.kind: Literal["mean", "sum"] | None = None
        self._batches: deque[tuple[float, float]] = deque(maxlen=_KEPT_BATCHES)

    def add(self, sizes: Sequence[int], losses: Sequence[float]) -> None:
        """Take in each rank's samples and loss in one global batch.

        >>> loss = LossKind()
        >>> for noise in (0.9, 1.1, 1.0, 0.8, 1.2):
        ...     loss.add([48, 16], [2.0, 2.0 * noise])
        >>> loss.kind
        'mean'
        """
        small = sizes.index(min(sizes))
        large = sizes.index(max(sizes))
        both = abs(losses[small]) + abs(losses[large])
        if small == large or not 0 < both < math.inf:
            return
        if_summed = sizes[small] / (sizes[small] + sizes[large])
        self._batches.append((0.5 - if_summed, abs(losses[small]) / both - if_summed))
        if len(self._batches) >= _LEAST_BATCHES:
            self._judge()

    def _judge(self) -> None:
        """Fit a line through the origin, whose slope is 1 for a mean and 0 for a sum."""
        count = len(self._batches)
        squares = sum(x * x for x, _ in self._batches)
        slope = sum(x * y for x, y in self._batches) / squares
        residuals = sum((x * (y - slope * x)) ** 2 for x, y in self._batches)
        margin = _STANDARD_ERRORS * math.sqrt(residuals * count / (count - 1)) / squares
        if slope > max(0.5, margin):
            self.kind = "mean"
        elif slope < min(0.5, 1 - margin):
            self.kind = "sum"

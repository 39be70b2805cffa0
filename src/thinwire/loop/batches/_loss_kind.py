"""Whether a script's loss is a mean over its samples or a sum, from the losses of unequal batches.

Take a rank with m samples of a global batch, and one with n > m. On average, the first has the
second's loss if that is a mean, and m / n of it if it is a sum. This holds however the samples'
losses are spread, but only for totals: most batches lack the few samples that have a large loss, so
the typical ratio of two losses would mislead.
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

_SMOOTHING = 0.2
"""The part of a batch in the running size of the loss, which falls manyfold in the first steps."""


class LossKind:
    """Collects evidence. All ranks give it the same numbers, and so reach one verdict.

    Attributes:
        kind: None while it is unclear.
    """

    def __init__(self) -> None:
        self.kind: Literal["mean", "sum"] | None = None
        self._scale = 0.0
        self._have_differed = False
        # What the smaller batch's loss exceeds that of a sum by: as a mean would, and as it does.
        self._batches: deque[tuple[float, float]] = deque(maxlen=_KEPT_BATCHES)

    def add(self, sizes: Sequence[float], losses: Sequence[float]) -> None:
        """Take in each rank's samples and the size of its loss in one global batch.

        >>> loss = LossKind()
        >>> for noise in (0.9, 1.1, 1.0, 0.8, 1.2):
        ...     loss.add([48, 16], [2.0, 2.0 * noise])
        >>> loss.kind
        'mean'
        """
        small = losses[sizes.index(min(sizes))]
        large = losses[sizes.index(max(sizes))]
        ratio = min(sizes) / max(sizes)
        if ratio == 1 or not 0 < small + large < math.inf:
            return
        self._scale = self._scale or small + large
        weight = (1 - ratio) / self._scale  # nearly equal sizes say little
        self._batches.append((weight * (1 - ratio) * large, weight * (small - ratio * large)))
        self._scale += _SMOOTHING * (small + large - self._scale)
        # Losses that are always equal are the script's sum over the ranks, and hide the ranks' own.
        self._have_differed |= small != large
        if self._have_differed and len(self._batches) >= _LEAST_BATCHES:
            self._judge()

    def _judge(self) -> None:
        count = len(self._batches)
        if_mean = sum(x for x, _ in self._batches)
        if not if_mean:
            return
        slope = sum(y for _, y in self._batches) / if_mean  # 1 for a mean, and 0 for a sum

        def margin(assumed: float) -> float:
            errors = [y - assumed * x for x, y in self._batches]
            squares = sum(error * error for error in errors) - sum(errors) ** 2 / count
            return _STANDARD_ERRORS * math.sqrt(max(squares, 0.0) * count / (count - 1)) / if_mean

        # A sum of losses that cancel grows with the root of their number, and has a slope near 0.5.
        if slope > max(margin(0.0), 0.5 + 0.75 * margin(0.5)):
            self.kind = "mean"
        elif slope < min(0.5, 1 - margin(1.0)):
            self.kind = "sum"

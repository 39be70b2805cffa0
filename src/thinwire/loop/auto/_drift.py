"""Whether the ranks' data differ, which costs local steps under Adam much of their progress.

With a random share of all data, a rank's gradients differ from the others' by noise, which has a
new direction in each window of steps. With other data, each rank keeps pulling its own way.

Adam scales each rank's pull to one size, so the mean of such steps is not a step along the mean
gradient. That needs no drift, and fuller rounds don't cure it. SGD's steps are linear, and the gap
of `continuous` shows their harm.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import torch

from thinwire._base.scattered import Scattered

_SAMPLES = 256
"""At least so many weights have their gradients compared."""

_FEWEST = 64
"""With fewer of them, noise would often pass for a direction."""

_WINDOWS = 4
"""So many windows are compared, each with the next."""

_PERSISTENT = 0.4
"""The mean cosine between those pairs, above which the data differ. In four small trainings it
stayed below 0.25 with like data, also with unequal batches, and was 0.7 or more with other classes
on each rank."""


class GradientSigns:
    """Notes in which direction this rank's gradients pull some weights, and compares the ranks'.

    Attributes:
        is_watching: whether further windows are needed.
        data_differ: what they have shown.
    """

    def __init__(self) -> None:
        self.is_watching = True
        self.data_differ = False
        self._numel = 0
        self._sum: torch.Tensor | None = None
        self._count = 0
        self._directions: list[torch.Tensor] = []

    def add(self, grad_P: Scattered) -> None:
        """Take in a step's gradient, without waiting for its device."""
        if len(grad_P.like) != self._numel:  # at first, and when layers were unfrozen
            self._numel = len(grad_P.like)
            self._sum = None
        stride = max(self._numel // _SAMPLES - 1, 0) | 1  # an odd one follows no column of a matrix
        # Signs give each layer the same say, whatever the size of a batch or the loss's scale is.
        signs = grad_P.gather(stride).float().sign().nan_to_num_()
        self._count = 1 if self._sum is None else self._count + 1
        self._sum = signs if self._sum is None else self._sum.add_(signs)

    def read(self) -> list[int]:
        """Return the mean signs in percent, and begin the next window. Empty without a step."""
        total, self._sum = self._sum, None
        if total is None or len(total) < _FEWEST:
            return []
        return (100 * total / self._count).round().int().tolist()

    def shows_other_data(self, windows: Sequence[Sequence[int] | None]) -> bool:
        """Take in every rank's `read`. Returns True at most once, when the watching ends. A rank
        ends it sooner with None."""
        if None in windows:
            self.is_watching = False
        if not self.is_watching or len({len(x or ()) for x in windows}) > 1 or not windows[0]:
            return False
        signs = torch.tensor(windows, dtype=torch.float64, device="cpu")
        mean = signs.mean(0)
        # A larger batch has less noise, and so follows the common direction more clearly.
        along = signs @ mean / mean.square().sum().clamp(min=1.0)
        self._directions.append((signs - along[:, None] * mean).flatten())
        if len(self._directions) < _WINDOWS:
            return False
        self.is_watching = False
        pairs = zip(self._directions, self._directions[1:], strict=False)
        cosines = [float(torch.cosine_similarity(a, b, dim=0)) for a, b in pairs]
        self.data_differ = statistics.fmean(cosines) > _PERSISTENT
        return self.data_differ

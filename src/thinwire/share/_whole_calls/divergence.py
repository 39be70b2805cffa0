"""Notices a loss that explodes under the delay, as it may at a high learning rate."""

from __future__ import annotations

import math
from collections import deque

import torch

_FIRST = 8
_LAST = 4
_FACTOR = 10
"""The loss of one row varies a hundredfold, so single ones show nothing."""

WARNING = (
    "warning: the loss has risen more than tenfold with delayed gradients, which may be the "
    "cause. A warm-up or a lower learning rate would help, or else leave out --delay"
)


class Divergence:
    """Compares the last losses with the first ones of the delay."""

    def __init__(self) -> None:
        self._unread: deque[torch.Tensor] = deque(maxlen=_FIRST)
        self._first: list[float] = []
        self._last: deque[float] = deque(maxlen=_LAST)

    def note(self, loss: torch.Tensor) -> None:
        """Note a call's loss, without waiting for a card."""
        self._unread.append(loss)

    def has_begun(self) -> bool:
        """Whether all the last losses are far above all the first ones, or NaN. Blocks."""
        while self._unread:
            loss = self._unread.popleft().item()
            if len(self._first) < _FIRST and math.isfinite(loss):
                self._first.append(abs(loss))
            self._last.append(math.inf if math.isnan(loss) else loss)
        limit = _FACTOR * (max(self._first, default=0.0) or math.inf)
        return len(self._last) == _LAST and min(self._last) > limit

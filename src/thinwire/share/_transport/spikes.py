"""Keeps the rounding error of a huge gradient out of the ordinary ones that follow.

Error feedback assumes that all gradients enter the weights alike. But a script may skip or clip a
spike, whose residual would then outweigh the next gradients. A joiner can't see what the script
does, so it goes by the norms. A residual that is dropped needlessly costs one step's rounding.
"""

from __future__ import annotations

import statistics
from collections import deque

_FACTOR = 8
"""Four bits leave a tenth of a gradient, so a smaller spike's residual is below the next one."""

_RECENT = 16
"""The number of gradients that show how small an ordinary one may be."""


class NormHistory:
    """The norms of a group's last gradients, which tell a spike from the noise of small batches."""

    def __init__(self) -> None:
        self._recent: deque[float] = deque(maxlen=_RECENT)
        # A run of spikes that is long enough to move this median also fills `_recent`.
        # The zeros make each of the first gradients a possible spike.
        self._nonzero = deque([0.0] * 2 * _RECENT, maxlen=2 * _RECENT)

    def add(self, norm: float) -> None:
        """Note a gradient that was sent."""
        self._recent.append(norm)
        if norm:
            self._nonzero.append(norm)

    def threshold(self) -> float:
        """The norm that the next gradient needs, for the last one's residual to be added to it."""
        last = self._recent[-1]
        is_spike = last > _FACTOR * statistics.median_low(self._nonzero)
        return (last if is_spike else min(self._recent)) / _FACTOR

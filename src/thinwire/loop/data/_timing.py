"""Measures how long a script waits for its DataLoaders."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable
from typing import Any

from torch.utils.data import IterableDataset

from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer


class LoadingClock:
    """Sums the time in which loaders give no batch. Workers deliver in bursts, so a median of whole
    steps would miss that time.

    Args:
        now: the clock.

    Attributes:
        total: all seconds so far.
        steady: the same without each pass's first batch, for which the workers had to start.
        batches: how many the loaders have given, by their lengths; 0 for one without a length.
        workers: the most that a loader had. So many batches may come at once.
    """

    def __init__(self, now: Callable[[], float]):
        self.total = self.steady = 0.0
        self.batches: Counter[int] = Counter()
        self.workers = 0
        self._now, self._inside = now, False

    def start(self) -> Callable[[], None]:
        """Measure until the result is called."""
        return observer.batch.listen(Listener.TIMING, self._next)

    def _next(self, plain: Callable[..., Any], iterator: Any) -> Any:
        if self._inside:  # a dataset that reads from another loader
            return plain(iterator)
        began, running, self._inside = self._now(), vars(iterator).get("_num_yielded", 1), True
        try:
            batch, length = plain(iterator), 0
            if not isinstance(vars(iterator).get("_dataset"), IterableDataset):
                with contextlib.suppress(TypeError):
                    length = len(iterator)
            self.batches[length] += 1
            self.workers = max(self.workers, vars(iterator).get("_num_workers", 0))
            return batch
        finally:
            seconds, self._inside = self._now() - began, False
            self.total += seconds
            self.steady += seconds if running else 0.0

"""The number of steps of a script's whole training, as far as it can be known."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

from torch.optim import Optimizer

from thinwire.loop.base._wrappers import alive
from thinwire.loop.core._schedulers import schedule_length, schedulers_for, steps_of
from thinwire.loop.data._timing import LoadingClock

_WATCHED = 4
"""Steps after which a scheduler shows whether it counts steps or epochs."""


class TrainingLength:
    """What a trainer has told, or else what the schedulers and the loader show.

    It has two states. Before the first step, a scheduler may count steps or epochs, so only `least`
    has an answer. From the fourth step on, `scheduled` has one.

    Args:
        optimizer: the script's optimizer.
        num_ranks: the number of ranks.
        global_step: gives the steps done, with those before a resume. By default, only the calls of
            `after_step` count.

    Attributes:
        told: the length as a trainer or `tw.rounds` has given it; 0 if none has.
        on_found: called with `scheduled()` after the fourth step, or with 0 in a resumed training.
    """

    def __init__(
        self, optimizer: Optimizer, num_ranks: int, global_step: Callable[[], int] | None = None
    ):
        self.told = 0
        self.on_found: Callable[[int], None] | None = None
        self._optimizer = optimizer
        self._num_ranks = num_ranks
        self._global_step = global_step or (lambda: len(self._batches))
        self._is_new = False
        self._loading = LoadingClock(float)  # it only counts, so its clock stays at 0
        self._batches: list[Counter[int]] = []
        self._watching: Callable[[], None] = lambda: None
        self._scheduled: dict[bool, int] = {}

    def watch_loaders(self) -> Callable[[], None]:
        """Count the batches of the first steps, which show an epoch's steps. Returns the undo."""
        self._watching = self._loading.start()
        return self._watching

    def tell(self, steps: float) -> None:
        """Take the length from a trainer. One that isn't positive and finite is unknown."""
        self.told = int(steps) if 0 < steps < math.inf else 0

    def after_step(self, *_: Any) -> None:
        """The optimizer has stepped."""
        if len(self._batches) == _WATCHED:
            return
        self._batches.append(self._loading.batches.copy())
        if len(self._batches) == 1 and self.on_found is not None:
            # The count of a resumed scheduler doesn't show whether it is of steps or of epochs.
            self._is_new = any(steps_of(each) <= 1 for each in schedulers_for([self._optimizer]))
        elif len(self._batches) == _WATCHED:
            self._watching()
            if self.on_found is not None:
                self.on_found(self.scheduled() if self._is_new else 0)

    def least(self) -> int:
        """The least length that the schedulers allow before the first step; 0 if they don't say."""
        schedulers = schedulers_for([self._optimizer])
        length = max((schedule_length(each, probe=True) for each in schedulers), default=0)
        if length and alive("accelerate.scheduler", "AcceleratedScheduler", self._optimizer):
            return length // self._num_ranks  # Accelerate steps it once for each rank
        return length

    def scheduled(self, by_epochs: bool = True) -> int:
        """The length as the schedulers know it; 0 if they don't, and before the fourth step.

        Args:
            by_epochs: whether a scheduler that counts epochs is taken, too.
        """
        if len(self._batches) < _WATCHED:
            return 0
        if by_epochs not in self._scheduled:  # finding the schedulers takes a search of the heap
            epoch = _epoch_steps(self._batches) if by_epochs else 0.0
            self._scheduled[by_epochs] = self._ask_schedulers(epoch)
        return self._scheduled[by_epochs]

    def _ask_schedulers(self, epoch: float) -> int:
        done = self._global_step()
        size = self._num_ranks
        steps = 0.0
        for scheduler in schedulers_for([self._optimizer]):
            end = schedule_length(scheduler, probe=True)
            taken = steps_of(scheduler)
            if done > 2 and taken in (size * (done - 1), size * done):
                steps = max(steps, end / size)  # Accelerate steps it once for each rank
            elif taken >= done - 2:
                steps = max(steps, end)
            elif epoch and abs(taken - done // epoch) <= 1:
                steps = max(steps, end * epoch)
        return int(steps) if steps > done else 0


def _epoch_steps(batches: Sequence[Counter[int]]) -> float:
    """The steps of a pass over the loader that has fed the last steps; 0 if unknown.

    Args:
        batches: `LoadingClock.batches` after each of two or more steps.
    """
    # Lengths whose batches came in each of the last steps; a test set's came all at once.
    steady = [n for n in batches[-1] if n and batches[-1][n] > batches[-2][n]]
    if len(steady) != 1:
        return 0.0
    counts = [each[steady[0]] for each in batches]
    return steady[0] / max(statistics.median(b - a for a, b in pairwise(counts)), 1)

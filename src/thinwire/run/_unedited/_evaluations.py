"""Notices an evaluation that lacks a lost rank's samples, since its loader gives each rank a part.

The survivors take over only the samples of the training. A script may choose its best checkpoint by
such an evaluation, so the user must know.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from torch import nn

from thinwire._base.torch_internals import loader_parts
from thinwire.integrations._partial_metrics import is_in_trainer
from thinwire.loop.interface import Forward, Listener, holds_rank, may_train, observer


class Evaluations:
    """Follows the evaluations of rank 0.

    Attributes:
        are_partial: Whether one has lacked samples. Any thread may read it.
    """

    def __init__(self, has_lost: Callable[[], bool]):
        self.are_partial = False
        self._has_lost = has_lost
        self._models: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        # By a loader's iterator: whether it reads a rank's part, and no step has trained on it.
        self._is_part: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()
        self._latest: Callable[[], Any] = lambda: None
        self._reads_part = False
        self._evaluates = False
        observer.batch.listen(Listener.GOING_ON, self._on_batch)

    def follow(self, model: nn.Module) -> None:
        """A method trains this model, which a script may evaluate without its wrapper."""
        if model not in self._models:
            self._models.add(model)
            observer.before_forward(model, Listener.GOING_ON, self._before_forward)

    def on_partial_gather(self) -> None:
        """A metric's gather has lacked a lost rank's part, however the data were divided."""
        self.are_partial |= self._evaluates

    def check(self) -> None:
        """The script goes on with an evaluation, or sums its results."""
        self.are_partial |= self._evaluates and self._reads_part and self._has_lost()

    def _on_batch(self, plain: Callable[[Any], Any], iterator: Any) -> Any:
        batch = plain(iterator)
        if iterator not in self._is_part:
            _, batches, dataset, _ = loader_parts(iterator)
            self._is_part[iterator] = holds_rank(batches, dataset, 0)
        self._latest = weakref.ref(iterator)
        self._reads_part = self._is_part[iterator]
        self._evaluates = False
        if not may_train():  # as for a copy of the model, whose passes aren't seen
            self._on_evaluation()
        return batch

    def _before_forward(self, forward: Forward) -> None:
        if forward.trains:
            if (iterator := self._latest()) is not None:
                self._is_part[iterator] = False
            self._reads_part = False
            self._evaluates = False
        elif not (forward.has_gradients or forward.module.training):
            self._on_evaluation()

    def _on_evaluation(self) -> None:
        self._evaluates = not is_in_trainer()
        self.check()

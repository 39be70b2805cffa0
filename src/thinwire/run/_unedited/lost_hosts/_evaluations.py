"""Notices a script's evaluations, and ends the run at one that lacks a lost rank's samples.

The survivors can't read those samples instead, since a script's own loop may divide by a length
that it has read before. `_sums.py` refuses the sums of such an evaluation. This file also stops one
that has no sums, as where each rank writes its predictions to a file.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from torch import nn

from thinwire._base.torch_internals import loader_parts
from thinwire.collectives._backend.estimates import refuse
from thinwire.integrations._partial_metrics import is_in_trainer
from thinwire.loop import rank
from thinwire.loop.interface import Forward, Listener, holds_rank, may_train, observer


class Evaluations:
    """Follows the evaluations of one rank.

    Args:
        lost_rank: returns a rank that the run has gone on without, or None.

    Attributes:
        is_latest: whether an evaluation has come since the last training pass.
    """

    def __init__(self, lost_rank: Callable[[], int | None]):
        self.is_latest = False
        self._lost_rank = lost_rank
        self._models: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._num_trained = 0
        # By a loader's iterator: the training passes before its first batch.
        self._began_after: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        observer.batch.listen(Listener.GOING_ON, self._on_batch)
        observer.loss.listen(Listener.GOING_ON, lambda _: self._on_training())

    def follow(self, model: nn.Module) -> None:
        """A method trains this model, which a script may evaluate without its wrapper."""
        if model not in self._models:
            self._models.add(model)
            observer.before_forward(model, Listener.GOING_ON, self._before_forward)

    def _on_batch(self, plain: Callable[[Any], Any], iterator: Any) -> Any:
        began_after = self._began_after.setdefault(iterator, self._num_trained)
        if not may_train():  # as for a copy of the model, whose passes aren't seen
            self.is_latest = True
        try:
            return plain(iterator)
        except StopIteration:
            # Only the end tells an evaluation from a prefetch, or from a teacher's pass.
            has_evaluated = self.is_latest and began_after == self._num_trained
            lost = self._lost_rank()
            if has_evaluated and lost is not None and not is_in_trainer():
                _, batches, dataset, _ = loader_parts(iterator)
                if holds_rank(batches, dataset, rank()):
                    refuse("evaluation, which gives each rank a part of the samples,", lost)
            del self._began_after[iterator]  # persistent workers keep it for the next pass
            raise

    def _before_forward(self, forward: Forward) -> None:
        if not forward.module.training:  # a backward pass shows if the script trains in that mode
            self.is_latest = True
        elif forward.trains:
            self._on_training()

    def _on_training(self) -> None:
        self._num_trained += 1
        self.is_latest = False

"""The state of one pass over a loader.

A *global batch* is the batches that all ranks get at one place of a pass under DDP.

    drawn ──────────────► delivered ──────────────► trained
    a worker gets its     the loader returns        a forward and a backward
    indices, and the      the batch                 pass have used it
    global batch is cut

Workers draw ahead, and Accelerate, Trainers and prefetchers take batches before they train on them.
So each stage has a count of its own. A *position* counts the global batches of all training passes,
and names the same one on every rank.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from thinwire._base.torch_internals import loader_parts
from thinwire.loop.batches._guards import place_in_script
from thinwire.loop.batches._orders import (
    GlobalIndices,
    Order,
    OrderError,
    plain_indices,
    samplers_in,
)
from thinwire.loop.batches._sizes import Sizes
from thinwire.loop.core._division import Obstacle
from thinwire.loop.observer._calls import may_train

_KEPT = 1024
"""Global batches before the last trained one that may still be looked at."""


class GlobalBatch(NamedTuple):
    """A global batch as it was cut.

    Attributes:
        position: see the top of the file.
        sizes: each rank's samples.
        is_divided: whether those differ from DDP's.
        is_full: whether it isn't the short last one of its pass.
    """

    position: int
    sizes: Sizes
    is_divided: bool
    is_full: bool

    @property
    def is_taken_over(self) -> bool:
        """Whether the survivors have a lost rank's samples."""
        return 0 in self.sizes

    def factor(self, rank: int) -> float:
        """A rank's samples over those that it has under DDP."""
        return self.sizes[rank] * len(self.sizes) / sum(self.sizes)


class Pass:
    """One iteration over a loader.

    Attributes:
        indices: the iterator over this rank's indices. Persistent workers get one for each pass.
        batches: the loader's batch sampler.
        loader: that by which the loader is known. If the script makes an equal loader for each
            epoch, it is the batch sampler of the first one.
        dataset: the loader's data set.
        offset: the position of the first global batch.
        order: all ranks' batches; None if there is an obstacle.
        obstacle: why the global batches can't be cut; None if they can.
        batch: the size of this rank's first batch under DDP.
        drawn: the global batches that have been drawn.
        delivered: the number of batches that the loader has returned.
        current: the index of the one that the script trains on; -1 before the first.
        trained: the number of batches up to the last that had a backward pass.
        is_exhausted: whether the loader has said that there is no further batch.
        evaluates: whether the model has got one of its batches without training on it.
        guessed: whether it is taken for the training's before a step has shown that.
    """

    def __init__(self, iterator: Any, offset: int, rank: int, size: int):
        self.indices, self.batches, self.dataset, reason = loader_parts(iterator)
        self.loader = self.batches
        self.offset = offset
        self.order: Order | None = None
        self.obstacle = Obstacle(reason) if reason else None
        self.batch = 0
        self.drawn: list[GlobalBatch] = []
        self.delivered = 0
        self.current = -1
        self.trained = 0
        self.is_exhausted = False
        self.evaluates = False
        self.guessed = False
        self._rank = rank
        self._place = place_in_script()
        self._kinds = [type(sampler) for sampler in samplers_in(self.batches, self.dataset)]
        if not may_train():
            self.give_up("the pass began without gradients")
        if not self.obstacle:
            try:
                self.order = Order(self.batches, self.dataset, rank, size)
            except OrderError as error:
                self.give_up(str(error))

    @property
    def end(self) -> int:
        """The position at which the next pass begins."""
        return self.offset + (self.delivered if self.is_exhausted else self.current + 1)

    def repeats(self, other: Pass) -> bool:
        """Whether its loader is made like the other's, and is read by the same line of the script.
        The line tells the next epoch from an evaluation on the training's data."""
        is_alike = (self.batch, self._kinds) == (other.batch, other._kinds)
        return is_alike and self.dataset is other.dataset and self._place == other._place

    def add(self, global_batch: GlobalBatch) -> None:
        """A further global batch has been drawn."""
        self.drawn.append(global_batch)
        # An endless pass lasts for millions of steps, so its old entries only keep their places.
        if 0 < (old := len(self.drawn) - 2 * _KEPT) < self.trained - _KEPT:
            self.drawn[old] = self.drawn[0]

    def ranks_batches(self, own: Any) -> GlobalIndices:
        """Every rank's indices beside these, which this rank has just drawn. There are none if that
        shows an obstacle."""
        try:
            batches = () if self.order is None else self.order.global_batch(len(self.drawn))
        except OrderError as error:
            self.give_up(str(error))
            return ()
        if batches and batches[self._rank] == plain_indices(own):
            return batches
        self.give_up("a copy of the loader's sampler gives other batches than the sampler")
        return ()

    def digest(self) -> tuple[int, int] | None:
        """See `Order.digest`, but the place is a position. None if there is an obstacle."""
        if self.order is None:
            return None
        try:
            index, digest = self.order.digest(max(self.current, 0))
        except OrderError as error:
            self.give_up(str(error))
            return None
        return self.offset + index, digest

    def give_up(self, reason: str) -> None:
        """Leave the further batches as they are under DDP."""
        self.order = None
        self.obstacle = Obstacle(reason)

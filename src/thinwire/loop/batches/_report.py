"""What a rank observes of its own training, and tells the others at a meeting."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
import torch
from torch import nn

from thinwire.loop.base._place import rank
from thinwire.loop.batches._coupling import UNSEEN
from thinwire.loop.batches._feed import Feed, has_batch_norm
from thinwire.loop.batches._numbers import NumberWatch
from thinwire.loop.batches._passes import GlobalBatch
from thinwire.loop.batches._room import Room, RoomMeter
from thinwire.loop.batches._sizes import Sizes, Timing
from thinwire.loop.batches._totals import Batch, Number
from thinwire.loop.batches._trial import Computation, Trial
from thinwire.loop.core._division import Obstacle
from thinwire.tasks.fingerprint import data_fingerprint

BATCH_NORM_LEAST = 8
"""With 4 samples, a rank's loss was 1.65 times that of a rank with 12."""

_KEPT_LOSSES = 16
"""Batches whose losses a report holds. They stay on their device until then."""

_KEPT_STEPS = 8
"""Steps that show how many batches a step usually has. One that follows a skipped step has that
step's batches too, and an epoch's last may have fewer."""


class BatchLoss(NamedTuple):
    """One rank's loss in an unequal global batch.

    Attributes:
        position: that of the global batch.
        model: the index of the model whose loss it is.
        sizes: each rank's samples.
        size: the loss's absolute value, summed over the model's backward passes.
    """

    position: int
    model: int
    sizes: Sizes
    size: float


class Report(msgspec.Struct, kw_only=True):
    """What a rank tells the others.

    Attributes:
        timing: of its last steps; None if too few were timed.
        obstacle: why its batches can't be divided.
        doubt: what its script does that may assume equal batches.
        batch: the script's batch size.
        least: the smallest size that its model bears.
        reach: a position that its loader hasn't drawn up to.
        position: that of the global batch which it has trained last.
        batches_a_step: the batches that its steps usually have.
        unequal_steps: how many steps it has taken with unequal batches.
        is_new: whether its loader is another one than the ranks have compared.
        order: a position in its present pass, and the digest of the global batches that it has
            worked out there; None if that wasn't asked for.
        applied_at: the position from which it has cut by the last shares.
        data: the fingerprint of a new loader's data.
        rates: its learning rates; None if they may differ anyway.
        room: its GPU's memory.
        shapes_vary: see `Feed`.
        losses: its losses in some of the last unequal global batches.
        numbers: its last watched batches, and the numbers that have left them.
        work: why its script must not start again; "" if it may.
        is_borne: whether an equal training of its script has borne unequal batches.
    """

    timing: Timing | None
    obstacle: Obstacle | None
    doubt: Obstacle | None
    batch: int
    least: int
    reach: int
    position: int
    batches_a_step: int
    unequal_steps: int
    is_new: bool
    order: tuple[int, int] | None
    applied_at: int
    data: dict[str, str]
    rates: list[float] | None
    room: Room | None
    shapes_vary: bool
    losses: list[BatchLoss]
    numbers: tuple[list[Batch], dict[str, Number]]
    work: str
    is_borne: bool


class Reporter:
    """Is told of the script's passes and steps, and writes this rank's reports.

    Args:
        feed: cuts the global batches.
        trial: that of this process.

    Attributes:
        obstacle: see `Report`. The feed's own is added to it.
        doubt: see `Report`.
        is_inside_step: whether a forward pass has begun a step that hasn't ended.
        compares: whether the reports hold the order and the data, which take time to find.
        compared: the `Pass.loader` whose data the ranks have compared.
        applied_at: see `Report`.
        memory: measures the room.
        numbers: watches what leaves the steps.
        computation: that of this training; None before its first backward pass.
    """

    def __init__(self, feed: Feed, trial: Trial):
        self.obstacle: Obstacle | None = None
        self.doubt: Obstacle | None = None
        self.is_inside_step = False
        self.compares = False
        self.compared: Any = None
        self.applied_at = 0
        self.memory = RoomMeter()
        self.numbers = NumberWatch(feed, rank())
        self.computation: Computation | None = None
        self._feed = feed
        self._trial = trial
        self._step_batches: list[GlobalBatch | None] = []  # of the step under way
        self._batch_counts: deque[int] = deque(maxlen=_KEPT_STEPS)
        self._unequal_steps = 0
        self._is_interrupted = False
        self._was_interrupted = False
        # For each global batch, the losses by the index of their model.
        self._losses: deque[tuple[GlobalBatch, dict[int, list[torch.Tensor]]]]
        self._losses = deque(maxlen=_KEPT_LOSSES)

    def on_forward(self, is_new_batch: bool, is_elsewhere: bool, is_further: bool) -> None:
        """A training forward pass begins.

        Args:
            is_new_batch: whether it is the first of its batch.
            is_elsewhere: whether an evaluation or the start of an epoch has come before it.
            is_further: whether it is that of another model than the one whose steps count.
        """
        self.is_inside_step |= not is_further
        self._is_interrupted |= is_elsewhere
        if is_elsewhere:
            self.memory.pass_over()
        if is_new_batch:
            self._step_batches.append(self._feed.global_batch)

    def on_loss(self, model: int, loss: torch.Tensor) -> None:
        """A model's backward pass has had this loss, without the rank's weight."""
        global_batch = self._feed.global_batch
        if global_batch is None or not global_batch.is_divided:
            return
        if not self._losses or self._losses[-1][0] is not global_batch:
            self._losses.append((global_batch, {}))
        self._losses[-1][1].setdefault(model, []).append(loss)

    def end_step(self, sizes: Sizes) -> bool:
        """An optimizer step has ended. Returns whether its time is that of the agreed sizes."""
        self.is_inside_step = False
        self._feed.on_step()
        batches = [batch for batch in self._step_batches if batch is not None]
        self._step_batches = []
        # What comes in every step, such as a pass without gradients, belongs to the step.
        is_interrupted = self._is_interrupted and not self._was_interrupted
        self._was_interrupted, self._is_interrupted = self._is_interrupted, False
        if batches:
            self._batch_counts.appendleft(len(batches))
        self._unequal_steps += any(batch.is_divided for batch in batches)
        if is_interrupted or len(batches) not in (0, self._batches_a_step):
            return False
        if sizes:
            return all(batch.sizes == sizes for batch in batches)
        return all(batch.is_full and not batch.is_divided for batch in batches)

    @property
    def _batches_a_step(self) -> int:
        """Of equally frequent numbers, the latest."""
        return max(self._batch_counts, key=self._batch_counts.count, default=1)

    def end_training(self) -> None:
        """The script's loop has ended, and so has left the batches that it still holds."""
        self._feed.check_held()

    def report(
        self, models: Sequence[nn.Module], timing: Timing | None, rates: list[float] | None
    ) -> Report:
        """This rank's report, between two steps. It waits for an accelerator."""
        feed = self._feed
        current = feed.current
        is_new = current is None or current.loader is not self.compared
        order, data = None, {}
        if self.compares and current is not None and (order := current.digest()) and is_new:
            data = data_fingerprint(current.dataset)
        losses = [
            BatchLoss(batch.position, model, batch.sizes, sum(abs(float(loss)) for loss in losses))
            for batch, by_model in self._losses
            for model, losses in by_model.items()
        ]
        self._losses.clear()
        numbers = self.numbers.report()
        position = 0 if current is None else current.offset + current.trained
        return Report(
            timing=timing,
            obstacle=self.obstacle or feed.obstacle,
            doubt=self.doubt or self.numbers.doubt or (None if self.computation else UNSEEN),
            batch=0 if current is None else current.batch,
            least=BATCH_NORM_LEAST if any(map(has_batch_norm, models)) else 1,
            reach=position + feed.ahead,
            position=position,
            batches_a_step=self._batches_a_step,
            unequal_steps=self._unequal_steps,
            is_new=is_new,
            order=order,
            applied_at=self.applied_at,
            data=data,
            rates=rates,
            room=self.memory.room(next(models[0].parameters()).device),
            shapes_vary=feed.shapes_vary,
            losses=losses,
            numbers=numbers,
            work=self._trial.work.reason,
            is_borne=self.computation in self._trial.borne,
        )

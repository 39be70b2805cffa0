"""Delayed gradients: in a loop with one call a step, each gradient counts in the next step."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Container
from dataclasses import dataclass

import torch

from thinwire.share._errors import UndividableError
from thinwire.share._pool.workload import Workload
from thinwire.share._script.bulk import are_same
from thinwire.share._script.state import State
from thinwire.share._whole_calls.discards import Fate
from thinwire.share._whole_calls.divergence import WARNING, Divergence
from thinwire.share._whole_calls.handed import WeightValues
from thinwire.share._whole_calls.loop import Loop
from thinwire.share._whole_calls.owed import Collected, Debt, OwedGradient, OwedGradients
from thinwire.share._whole_calls.prediction import Prediction

ALONE = 16
"""Calls in a row on the first host after which the delay ends. Checks and timings are fewer."""

_MAX_LINES = 5
"""The dropped gradients that get a line each. A data set may have thousands of bad batches."""

_MAX_LOST = 4
"""Good gradients in a row that discards may take with them, before the delay is given up."""


@dataclass
class _Late:
    """A gradient that counts in a later step than that of its batch.

    Attributes:
        step: The number of its batch's backward pass.
        scale: The GradScaler's factor, which the gradient has in it.
        loss: Its batch's loss, until that is known to be finite.
        is_wanted: Whether the script has taken its batch's step, and so has not discarded it.
    """

    debt: Debt
    step: int
    scale: float
    loss: torch.Tensor | None
    is_wanted: bool = False


class DelayedGradients:
    """Holds the last call's gradient back for a step, and predicts the weights for each call.

    It holds that *late* gradient, and the `Prediction`. In each step, the way calls:

    1. `predict` before the call, which gives the weights to compute with;
    2. `note_call` after it. The delay begins with a joiner's first call;
    3. `release` after the backward pass, so that the gradient of the call before falls due;
    4. `hold` with the present call's gradient;
    5. `before_read` when the script first uses `.grad`, and `note_step` after the optimizer's step;
    6. `note_fate` with what the script has done to `.grad`.

    After `end`, the late gradient counts in the next step, beside that step's own. After `drop`, it
    never counts.
    """

    def __init__(self, workload: Workload, loop: Loop, owed: OwedGradients):
        self._workload = workload
        self._pool = workload.pool
        self._loop = loop
        self._owed = owed
        self._prediction: Prediction | None = None
        self._divergence = Divergence()
        self._late: _Late | None = None
        self._released: _Late | None = None
        self._unseen: tuple[_Late, Collected] | None = None
        self._has_released = False
        self._loss: torch.Tensor | None = None
        self._num_alone = 0
        self._num_lines = 0
        self._num_lost = 0

    @property
    def is_running(self) -> bool:
        """Whether the delay has begun and not ended."""
        return self._prediction is not None

    @property
    def is_involved(self) -> bool:
        """Whether the present step holds a gradient back, or gets one that was held back."""
        return self._late is not None or self._released is not None

    @property
    def is_undecided(self) -> bool:
        """Whether the script has taken no step since the late gradient's batch."""
        return self._late is not None and not self._late.is_wanted

    def predict(self, state: State) -> WeightValues | None:
        """The weights at which the next call's gradient will count. None outside the delay."""
        prediction = self._prediction
        if prediction is None:
            return None
        has_other_params = not are_same(prediction.params, state.params)
        if has_other_params or self.is_undecided or self._num_alone >= ALONE:
            return self.end()
        # One PC wouldn't predict, so this is no part of the steps that time the first host alone.
        with self._pool.clock.checking() if self._workload.rest else contextlib.nullcontext():
            if prediction.has_jumped():
                return self.drop("the script has loaded other weights")
            if self._drop_unless_finite():
                return None
            if self._divergence.has_begun():
                self._pool.say_once(WARNING)
            return prediction.ahead(self._loop.optimizers)

    def note_call(self, is_remote: bool, is_delayed: bool) -> bool:
        """After any call. Returns whether its gradient is to be held back."""
        self._num_alone = 0 if is_remote else self._num_alone + 1
        # Without a step since the last call, the script may be adding up both gradients.
        may_begin = is_remote and is_delayed and not self.is_undecided
        if may_begin and self._prediction is None:
            self._prediction = Prediction(self._loop.params, self._loop.optimizers)
        return is_delayed and self.is_running

    def release(self, fills_grad: bool, loss: torch.Tensor | None) -> None:
        """After any backward pass. Only one that adds to `.grad` brings the late gradient there."""
        if loss is not None and self.is_running:
            self._divergence.note(loss)
        self._loss = loss
        self._drop_unless_finite()  # `predict` has mostly done so, where it costs no wait
        late = self._late
        self._has_released = fills_grad and late is not None
        if late is None or not fills_grad:
            return
        self._late = None
        scale = self._pool.scale
        if scale != late.scale:
            for gradient in late.debt.collect().gradients:
                if gradient is not None:
                    gradient.mul_(scale / late.scale)
            late.scale = scale
        late.debt.is_due = True
        if late.is_wanted:
            self._released = late

    def hold(self, gradient: OwedGradient, scale: float, reached: Container[int]) -> None:
        """Keep a gradient for the next step.

        Args:
            gradient: The present call's.
            scale: The GradScaler's factor, which the gradient has in it.
            reached: The positions of the parameters to which calls give a gradient.
        """
        debt = self._owed.add(gradient, is_delayed=True)
        self._late = _Late(debt, self._pool.clock.passes + 1, scale, self._loss)
        if self._has_released:
            return
        # The delay's first step has no gradient, and a GradScaler refuses a step without one.
        for index, param in enumerate(gradient.params):
            if param.grad is None and index in reached:
                param.grad = torch.zeros_like(param)

    def before_read(self, is_clearing: bool) -> None:
        """A script that clears `.grad` unread can't mean the earlier batch, so copy that one."""
        released = self._released
        if is_clearing and released is not None and self._owed.has(released.debt):
            self._unseen = released, released.debt.collect().copy()

    def note_step(self) -> None:
        """After the step of an optimizer that holds the model's weights."""
        if self._prediction is not None:
            self._prediction.note_step()

    def note_fate(self, fate: Fate) -> None:
        """Apply the script's decision on `.grad` to the batch whose step it is."""
        if fate is Fate.OPEN:
            return
        released = self._released
        unseen = self._unseen
        self._released = None
        self._unseen = None
        if fate is Fate.USED:
            if released is not None:
                self._num_lost = 0
            if self._late is not None:
                self._late.is_wanted = True
            return
        is_dropped = self.is_undecided
        if is_dropped:
            self.drop("the script has skipped that step")
        if unseen is not None:
            self._late, gradient = unseen
            self._late.debt = self._owed.add(gradient, is_delayed=True)
        elif released is not None:
            self._tell_dropped(released, "the script has read and cleared it, a step later")
        if unseen is None and (is_dropped or released is not None):
            self._note_loss_of_gradient()

    def end(self) -> None:
        """Delay no further gradient."""
        self._prediction = None

    def drop(self, reason: str = "") -> None:
        """End the delay, and never count the late gradient. A reason is told to the user."""
        if self._late is not None:
            if reason:
                self._tell_dropped(self._late, reason)
            self._owed.drop(self._late.debt)
        self._late = None
        self.end()

    def _drop_unless_finite(self) -> bool:
        """Drop the late gradient if its loss isn't finite, and return whether so. Blocks.

        Whatever the script has done about such a loss, such as replacing NaN in `.grad`, it has
        done to the gradient before. A GradScaler looks after its own overflows.
        """
        late = self._late
        if late is None or late.loss is None or late.scale != 1:
            return False
        is_finite = math.isfinite(late.loss.item())
        late.loss = None
        if not is_finite:
            self.drop("its loss isn't finite")
        return not is_finite

    def _tell_dropped(self, late: _Late, reason: str) -> None:
        self._num_lines += 1
        text = f"the gradient of step {late.step:,} is dropped: {reason}"
        if self._num_lines < _MAX_LINES:
            self._pool.say(text)
        elif self._num_lines == _MAX_LINES:
            self._pool.say(f"{text}. Further such steps get no line")

    def _note_loss_of_gradient(self) -> None:
        """A script that judges by the gradient discards two batches for one, or a zero gradient."""
        self._num_lost += 1
        if self._num_lost == _MAX_LOST and not self._workload.is_refused:
            reason = "the script discards its gradients too often for them to be delayed"
            self._workload.refuse(UndividableError(reason))

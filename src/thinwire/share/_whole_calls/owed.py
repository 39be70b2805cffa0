"""The gradients that belong in `.grad` and aren't there yet."""

from __future__ import annotations

import contextlib
import copy
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch

from thinwire.share import _time
from thinwire.share._script.bulk import gradients_of
from thinwire.share._script.gradients import gradients_aside
from thinwire.share._script.state import State
from thinwire.share._whole_calls.own import OwnBackward, Until, add_gradients
from thinwire.share._whole_calls.remote import RemoteCall, RemoteSum


class OwedGradient(Protocol):
    """The gradient of one or several calls."""

    @property
    def params(self) -> Sequence[torch.Tensor]:
        """Whose gradient it is."""
        ...

    def pay(self) -> None:
        """Add it to `.grad`. Blocks."""


class Collected:
    """An `OwedGradient` that holds nothing but its values. Making it blocks.

    Args:
        pay: Adds the gradient to the parameters' `.grad`.
    """

    def __init__(self, params: Sequence[torch.Tensor], pay: Callable[[], None]):
        self.params = params
        with _outside_evaluation(), gradients_aside(params):
            pay()
            self.gradients = gradients_of(params)

    def pay(self) -> None:
        """Add the values to `.grad`."""
        add_gradients(self.params, self.gradients)
        self.gradients = []  # or the script would seem to keep a `.grad`

    def copy(self) -> Collected:
        """The same values, in memory of their own."""
        twin = copy.copy(self)
        with _outside_evaluation():
            twin.gradients = [None if x is None else x.clone() for x in self.gradients]
        return twin


@dataclass(eq=False)
class Debt:
    """One entry of `OwedGradients`.

    Attributes:
        is_due: Whether the script's next use of `.grad` must find the gradient there.
        is_delayed: Whether it is an earlier step's. It then enters `.grad` only when the script
            uses that, since the script may instead clear `.grad` because of its present batch.
    """

    gradient: OwedGradient
    is_due: bool
    is_delayed: bool

    def collect(self) -> Collected:
        """Compute or fetch the gradient, and keep only its values. Blocks."""
        if not isinstance(self.gradient, Collected):
            self.gradient = Collected(self.gradient.params, self.gradient.pay)
        return self.gradient


class OwnSlot:
    """Holds the first host's backward pass that hasn't ended. There is at most one.

    Attributes:
        ended: When the last such pass has ended.
    """

    def __init__(self) -> None:
        self.backward: OwnBackward | None = None
        self.ended = -math.inf

    def advance(self, until: Until | None, now: State | None = None) -> None:
        """Compute until that is true, or to the end. `now` saves reading the model's state."""
        if self.backward is not None:
            self.backward.advance(until, now)
            if self.backward.is_done:
                self.backward = None
                self.ended = _time.now()


class OwedGradients:
    """One model's gradients whose `backward()` has returned, and that aren't in `.grad` yet.

    The way calls `add` after each such `backward()`. It calls `finish_own` before the first host
    computes anything else with the model, `collect` before the script turns to other work, and
    `settle` before the script gets at a `.grad`. Only a delayed gradient is not due at once.

    Attributes:
        has_joiner_time: Whether a joiner's last gradient would have come in time, even if it had
            begun only after the first host's own backward pass.
    """

    def __init__(self) -> None:
        self.own = OwnSlot()
        self.has_joiner_time = False
        self._debts: list[Debt] = []

    def __bool__(self) -> bool:
        return bool(self._debts)

    @property
    def is_due(self) -> bool:
        """Whether `.grad` lacks something."""
        return any(debt.is_due for debt in self._debts)

    def add(self, gradient: OwedGradient, is_delayed: bool) -> Debt:
        """Owe a gradient. A joiner's sum that is owed already keeps its entry."""
        if isinstance(gradient, OwnBackward):
            self.own.advance(None)
            self.own.backward = gradient
        debt = next((debt for debt in self._debts if debt.gradient is gradient), None)
        if debt is None:
            debt = Debt(gradient, is_due=not is_delayed, is_delayed=is_delayed)
            self._debts.append(debt)
        return debt

    def has(self, debt: Debt) -> bool:
        """Whether an entry is neither paid nor dropped."""
        return debt in self._debts

    def sum_for(self, call: RemoteCall, is_due: bool) -> RemoteSum:
        """The sum to which a joiner adds this call's gradient. It can keep only one."""
        for total in self._due_sums():
            if total.replica is call.replica:
                if is_due and total.takes(call):
                    return total
                total.ask()
        return RemoteSum(call, self.own.advance)

    def finish_own(self, now: State | None = None) -> None:
        """End the first host's backward pass, and free what it holds. Blocks."""
        self.own.advance(None, now)
        for debt in [debt for debt in self._debts if isinstance(debt.gradient, OwnBackward)]:
            if debt.is_delayed:
                debt.collect()
            else:
                self._pay(debt)

    def settle(self) -> None:
        """Pay what is due. A delayed pass on the first host goes on while this waits. Blocks."""
        for total in self._due_sums():
            total.ask()
        due = [debt for debt in self._debts if debt.is_due]
        for debt in sorted(due, key=lambda debt: isinstance(debt.gradient, RemoteSum)):
            free_time = self.own.ended, _time.now()
            gradient = debt.gradient
            self._pay(debt)
            if isinstance(gradient, RemoteSum):
                self.has_joiner_time = gradient.fits(*free_time)
        self.own.advance(lambda: True)  # which only lets go of a pass that has ended

    def collect(self) -> None:
        """End all passes, so that neither activations nor the model are held. Blocks."""
        self.finish_own()
        for total in self._due_sums():
            total.ask()
        for debt in list(self._debts):
            if debt.is_delayed:
                debt.collect()
            else:
                self._pay(debt)

    def leave_gpu(self) -> None:
        """Move the values of all that is owed to main memory. Blocks."""
        for debt in self._debts:
            collected = debt.collect()
            with _outside_evaluation():
                collected.gradients = [None if x is None else x.cpu() for x in collected.gradients]

    def drop(self, debt: Debt) -> None:
        """This gradient won't count."""
        self._debts.remove(debt)
        gradient = debt.gradient
        if isinstance(gradient, RemoteSum):
            gradient.withdraw()
        elif isinstance(gradient, OwnBackward) and gradient is self.own.backward:
            if gradient.has_begun:  # its thread can only be left at the pass's end
                gradient.advance(None)
            self.own.backward = None

    def _due_sums(self) -> list[RemoteSum]:
        due = (debt.gradient for debt in self._debts if debt.is_due)
        return [gradient for gradient in due if isinstance(gradient, RemoteSum)]

    def _pay(self, debt: Debt) -> None:
        self._debts.remove(debt)
        with _outside_evaluation():
            debt.gradient.pay()
        debt.gradient = Collected([], lambda: None)  # so that a kept entry holds no memory


@contextlib.contextmanager
def _outside_evaluation() -> Iterator[None]:
    """A gradient that is made in an evaluation's inference mode could never be added to."""
    with torch.inference_mode(False), torch.no_grad():
        yield

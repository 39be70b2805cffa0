"""All that passes between a script's loop and `continuous`.

The loop knows such a method by `Method.in_background`. It asks `averaging_of` its worker, and its
body answers as a `Script`.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from typing import NamedTuple, Protocol, runtime_checkable

import torch

from thinwire._base.scattered import Scattered
from thinwire.methods.base import Method
from thinwire.wire.base import Comm
from thinwire.worker import Worker

KEY = "stream"
"""The name of the averaging in `Worker.under_way`."""


class Backward(NamedTuple):
    """What belongs to a step's gradient. Tensors may be on a GPU.

    Attributes:
        loss: the sum of the backward passes' losses, or NaN if it is unknown.
        rate: the learning rate.
        shrinkage: their gradient over the one that is left after the step, as by clipping.
    """

    loss: torch.Tensor | float = math.nan
    rate: torch.Tensor | float = 0.0
    shrinkage: torch.Tensor | float = 1.0


@runtime_checkable
class Script(Protocol):
    """The body of a script's loop."""

    def scattered_gradient(self) -> Scattered:
        """The gradient of the step that the optimizer has just taken."""
        ...

    def misses_loss(self) -> bool:
        """Whether that gradient has come from a loss that the loop hasn't seen."""
        ...

    def take_backward(self, has_slope: bool) -> Backward:
        """What belongs to that gradient. Its shrinkage is only measured if a merge has used it."""
        ...

    def say(self, text: str) -> None:
        """Print a line on each host. All ranks call."""
        ...


class Averaging(Protocol):
    """One worker's averaging in the background."""

    def follow(self, method: Method) -> bool:
        """Take this method's settings, and return whether that was possible. A restart would wait
        for the rounds under way, and forget what they have measured. All ranks call."""
        ...

    def note_last_save(self) -> None:
        """The script has saved the mean after its last step, and the ranks will end with that."""
        ...

    def has_caught_up(self) -> bool:
        """Whether the common model may stand for this worker's weights; see `_rest.py`."""
        ...

    def averaged_step(self, rank: int) -> float:
        """The global step up to which another rank's updates are in the common model, roughly."""
        ...

    def last_jump(self) -> tuple[float, bool]:
        """The global step of the last jump that this worker's weights have made, or 0, and whether
        they have got the ranks' agreement on it."""
        ...

    def common_model(self) -> Callable[[Comm], torch.Tensor | None] | None:
        """What gets a copy of the common model later; see `Rounds.copy_common_model`."""
        ...

    def giving_way(self) -> contextlib.AbstractContextManager[None]:
        """Within, the script is in a collective of its own, whose messages would queue behind the
        rounds. So they send nothing further."""
        ...


class _NoAveraging(NamedTuple):
    """The answers under another method, and before the first step."""

    steps: int

    def follow(self, method: Method) -> bool:
        return False

    def note_last_save(self) -> None:
        pass

    def has_caught_up(self) -> bool:
        return False

    def averaged_step(self, rank: int) -> float:
        return self.steps

    def last_jump(self) -> tuple[float, bool]:
        return 0.0, True

    def common_model(self) -> None:
        return None

    def giving_way(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()


def averaging_of(w: Worker) -> Averaging:
    """That of a worker under any method."""
    return w.under_way.get(KEY) or _NoAveraging(w.steps)

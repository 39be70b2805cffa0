"""Notices what a script has trained or saved, which a second start would repeat or find changed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import nn

from thinwire.loop.shared._writes import items_in

_WARM_UP = 4
"""Backward passes before a training that only try the model or warm it up."""

_BESIDE = 32
"""Backward passes after one forward pass of the wrapper. A loss with many tasks may have one for
each, but further ones train something else."""

TRAINED = "the script has trained before"
_SAVED = "the script has saved its weights already"


class Work:
    """What this rank has done so far. It counts backward passes, which every training makes,
    whatever its model, its wrapper and its optimizer are.

    Args:
        on_other_training: called when the script trains something else than it has so far.

    Attributes:
        reason: why the script must not start again; "" while that would lose only first steps.
    """

    def __init__(self, on_other_training: Callable[[], None]):
        self.reason = ""
        self._on_other_training = on_other_training
        self._num_passes = 0
        self._passes_at_forward = 0
        self._has_saved = False

    def note_other_training(self) -> None:
        """The script has trained something else than what follows."""
        self.reason = self.reason or TRAINED
        self._on_other_training()

    def on_stage(self) -> None:
        """A model's training, or a new stage of it, begins."""
        if self._num_passes > _WARM_UP or self._has_saved:
            self.note_other_training()

    def on_forward(self) -> None:
        """A wrapped model begins a training pass."""
        self._passes_at_forward = self._num_passes

    def on_backward(self) -> None:
        """A backward pass of any model begins."""
        self._num_passes += 1
        if self._num_passes == self._passes_at_forward + _BESIDE:
            self.note_other_training()

    def on_write(self, content: list[Any], model: nn.Module, steps: int) -> None:
        """The script writes a file, after so many steps of this model."""
        if self.reason or not self._num_passes:
            return
        written = sum(item.tensor.numel() for item in items_in(content))
        # Half is enough, since a file may leave out tied weights.
        if 2 * written >= sum(x.numel() for x in model.parameters() if x.requires_grad):
            self._has_saved = True
            # `if step % every == 0` saves after the first step, and such a file holds no work.
            self.reason = _SAVED if steps > 1 else ""

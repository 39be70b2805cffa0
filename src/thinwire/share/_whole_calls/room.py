"""Whether the first host's GPU has the memory for a backward pass that waits, and for the delay."""

from __future__ import annotations

import math
from collections.abc import Iterable

import torch

from thinwire._base.devices import TrainingPeak, spare_memory
from thinwire.share._script.devices import allocated_memory

_FOR_WAITING = 2
"""Copies of the trained weights for a pass that waits: its own weights, and its gradient."""

_FOR_DELAY = 6
"""The same for the delay: two sets of predicted weights, their history, and a late gradient."""

_ACTIVATIONS = 3
"""So many times its activations must be to spare, for a pass to hold them while the script goes on.

They are then a quarter at most of what is free between two calls.
"""

_WORKSPACES = 64 << 20
"""The bytes that cuBLAS and cuBLASLt may keep for a further thread."""


class SpareMemory:
    """Judges by what the script's own passes have needed. A CPU always has room.

    The peak is read before anything is shared, since it later includes thinwire's own memory. A
    larger batch is taken to need more in proportion to its work.
    """

    def __init__(self) -> None:
        self._activations = 0
        self._handed = 0
        self._at_call = 0
        self._work = 0.0
        self._measured_work = 0.0
        self._peak: TrainingPeak | None = None
        self._spare: float | None = None
        self._transient = 0

    def before_call(self, device: torch.device, work: float) -> None:
        """At a call on any host, which the other methods then speak of."""
        self._work = work
        if self._spare is None and device.type != "cpu":
            self._peak = self._peak or TrainingPeak(device)
            self._peak.note()
            self._at_call = allocated_memory(device)

    def before_own_call(self, device: torch.device) -> None:
        """At a call on the first host, once any earlier pass has ended there."""
        self._at_call = allocated_memory(device)

    def before_backward(self, device: torch.device) -> None:
        """At the backward pass of a call on the first host."""
        self._activations = max(self._activations, allocated_memory(device) - self._at_call)
        if self._spare is None and self._peak is not None:
            self._peak.note()

    def after_backward(self) -> None:
        """After the backward pass of any call."""
        if self._spare is None and self._peak is not None:
            self._peak.note()
            self._measured_work = max(self._measured_work, self._work)

    def note_handed(self, grad_outputs: Iterable[torch.Tensor]) -> None:
        """A delayed pass keeps these until its end, where the script's own would free them."""
        self._handed = max(self._handed, sum(x.nbytes for x in grad_outputs))

    def measure_again(self) -> None:
        """The present call is a plain one, so its peak can replace the estimate."""
        self._spare = None

    @property
    def is_estimating(self) -> bool:
        """Whether the present batch is larger than those whose peak is known."""
        return self._spare is not None and self._work > self._measured_work > 0

    def allows_delay(self, device: torch.device, size: int) -> bool:
        """For trained weights of so many bytes."""
        return self._left(device) >= _FOR_DELAY * size + self._handed

    def allows_waiting(self, device: torch.device, size: int, is_delayed: bool) -> bool:
        """For trained weights of so many bytes."""
        left = self._left(device) - size * (_FOR_DELAY if is_delayed else _FOR_WAITING)
        if device.type == "cuda":
            left -= _WORKSPACES
        # The thread's workspace may settle in any cached block, which the passes then lose.
        return left >= max(_ACTIVATIONS * self._activations, self._transient)

    def _left(self, device: torch.device) -> float:
        if self._spare is None and device.type == "mps":  # whose allocator keeps its peak
            self._spare = torch.mps.recommended_max_memory() - torch.mps.driver_allocated_memory()
        elif self._spare is None:
            peak = self._peak.size if self._peak and self._measured_work else None
            self._spare = math.inf if device.type == "cpu" else spare_memory(device, peak)
            self._transient = max(0, (peak or 0) - self._at_call)
        growth = self._work / self._measured_work - 1 if self.is_estimating else 0.0
        return self._spare - growth * self._transient

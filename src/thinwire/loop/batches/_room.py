"""How far a rank's batch may grow, so that what fits a GPU under DDP still fits."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch

from thinwire._base.devices import TrainingPeak, spare_memory

_USABLE = 0.8
"""The part of a GPU's room that a larger batch may fill. The allocator loses some to fragments."""

_WARM_UP = 2
"""Steps whose peak isn't the training's, since kernels are tried and compiled in them."""


class Room(NamedTuple):
    """A GPU's memory, in bytes.

    Attributes:
        used: what the process has needed at its peak, beyond what it holds between steps.
        spare: what was still free at that peak.
        batch: the largest batch that has been measured up to then.
    """

    used: int
    spare: int
    batch: int


_UNKNOWN = Room(used=0, spare=0, batch=0)
"""The room of a GPU that doesn't tell its peak or its free memory, as Apple's don't."""


class RoomMeter:
    """Follows what the usual passes need on a GPU. It resets no counter that the script may read.

    The first step with each batch size is left out, since `cudnn.benchmark` then tries workspaces
    that fill most of the free memory.
    """

    def __init__(self) -> None:
        self._peak: TrainingPeak | None = None
        self._steps = 0
        self._sizes: set[int] = set()
        self._new_sizes: set[int] = set()
        self._batch = 0

    def after_backward(self, size: int) -> None:
        """A batch of so many samples has been trained on."""
        if size not in self._sizes:
            self._new_sizes.add(size)
            self.pass_over()
        elif self._peak is not None:
            self._peak.note()
            self._batch = max(self._batch, size)

    def pass_over(self) -> None:
        """Something else than a usual pass has run, such as an evaluation."""
        if self._peak is not None:
            self._peak.pass_over()

    def end_step(self, device: torch.device) -> None:
        """An optimizer step has ended on this device."""
        self._steps += 1
        self._sizes |= self._new_sizes
        if self._steps == _WARM_UP:
            self._peak = TrainingPeak(device)

    def room(self, device: torch.device) -> Room | None:
        """Measure between two steps; None on a CPU."""
        if device.type == "cpu":
            return None
        if self._peak is None or not self._batch or not spare_memory(device, peak=0):
            return _UNKNOWN
        self._peak.note()
        if self._peak.size is None:
            return _UNKNOWN
        used = self._peak.size - torch.get_device_module(device).memory_allocated(device)
        return Room(max(used, 1), max(spare_memory(device, self._peak.size), 0), self._batch)


def largest_batches(rooms: Sequence[Room | None], batch: int, shapes_vary: bool) -> list[float]:
    """Each rank's largest batch.

    With constant shapes, the peak so far says what a sample needs. With varying ones the longest
    samples may come hours later. Under DDP they would have to fit the smallest GPU, so a batch
    grows only by as much as its GPU's room exceeds that one's. A GPU whose room is unknown says
    nothing about the others', and its batch doesn't grow.

    >>> rooms = [Room(used=100, spare=500, batch=32), Room(used=100, spare=100, batch=32)]
    >>> largest_batches(rooms, 32, False), largest_batches(rooms, 32, True)
    ([153.6, 51.2], [83.2, 32])
    """
    known = [room for room in rooms if room is not None and room != _UNKNOWN]
    smallest = min((room.used + room.spare for room in known), default=0)
    largest: list[float] = []
    for room in rooms:
        if room is None:
            largest.append(math.inf)
        elif room == _UNKNOWN:
            largest.append(batch)
        elif shapes_vary:
            excess = room.used + room.spare - smallest
            largest.append(batch + batch * _USABLE * excess / smallest if excess else batch)
        else:
            usable = _USABLE * (room.used + room.spare)
            largest.append(max(room.batch * usable / room.used, room.batch))
    return largest

"""How far a rank's batch may grow, so that what fits a GPU under DDP still fits."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch

from thinwire._base.devices import spare_memory

_USABLE = 0.8
"""The part of a GPU's room that a larger batch may fill. The allocator loses some to fragments."""


class Room(NamedTuple):
    """A GPU's memory, in bytes.

    Attributes:
        used: what the process has needed at its peak, beyond what it holds between steps.
        spare: what was still free at that peak.
        batch: the largest batch that has been trained up to then.
    """

    used: int
    spare: int
    batch: int


def room_on(device: torch.device, batch: int) -> Room | None:
    """Measure between two steps; None on a CPU. It resets no counter that the script may read."""
    if device.type == "cpu":
        return None
    module = torch.get_device_module(device)
    if not hasattr(module, "max_memory_allocated"):  # Apple's GPUs don't tell their peak
        return Room(1, 0, batch)
    used = module.max_memory_allocated(device) - module.memory_allocated(device)
    return Room(max(used, 1), max(spare_memory(device), 0), batch)


def largest_batches(rooms: Sequence[Room | None], batch: int, shapes_vary: bool) -> list[float]:
    """Each rank's largest batch.

    With constant shapes, the peak so far says what a sample needs. With varying ones the longest
    samples may come hours later. Under DDP they would have to fit the smallest GPU, so a batch
    grows only by as much as its GPU's room exceeds that one's.

    >>> rooms = [Room(used=100, spare=500, batch=32), Room(used=100, spare=100, batch=32)]
    >>> largest_batches(rooms, 32, False), largest_batches(rooms, 32, True)
    ([153.6, 51.2], [83.2, 32])
    """
    smallest = min((room.used + room.spare for room in rooms if room), default=0)
    largest: list[float] = []
    for room in rooms:
        if room is None:
            largest.append(math.inf)
        elif shapes_vary:
            excess = room.used + room.spare - smallest
            largest.append(batch + batch * _USABLE * excess / smallest if excess else batch)
        else:
            usable = _USABLE * (room.used + room.spare)
            largest.append(max(room.batch * usable / room.used, room.batch))
    return largest

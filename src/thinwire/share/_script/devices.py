"""A host's device: its name, its memory and its clock.

Back ends other than CUDA's have these functions only in part, so a failure of one ends nothing.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from typing import Any

import torch

from thinwire._base import log, pauses
from thinwire._base.devices import spare_memory
from thinwire._base.observing import one_line
from thinwire._base.system.kind import has_windows_drivers
from thinwire.share import _time
from thinwire.share._memory.copies import is_copying
from thinwire.units import format_size

_FOR_DRIVER = 0.03
"""The part of a GPU's memory that is left for what torch doesn't count, such as new kernels."""

_ASKING = "a function that not all kinds of GPU have"


def describe_device(device: torch.device) -> str:
    """The kind of device, and after a comma its size."""
    if device.type == "cpu":
        threads = torch.get_num_threads()
        return f"CPU, {threads} thread{'s' * (threads > 1)}"
    if device.type not in ("cuda", "xpu"):
        return device.type.upper()
    card = torch.get_device_module(device).get_device_properties(device)
    return f"{card.name}, {format_size(card.total_memory)}"


def finished(device: torch.device) -> float:
    """The time at which the device has done what it was given, on `_time.now`. Blocks."""
    if device.type not in ("cpu", "meta"):
        try:
            module = torch.get_device_module(device)
            if is_copying():  # weights leave on a side stream, beside the pass that is to be timed
                module.current_stream(device).synchronize()
            else:
                module.synchronize(*([] if device.type == "mps" else [device]))
        # A kernel has failed, which the script must hear. Before torch 2.8, `item` raises that.
        except getattr(torch, "AcceleratorError", ()):
            raise
        except Exception as error:
            log.tolerated(_ASKING, error)
            torch.zeros(1, device=device).item()  # this waits too
    return _time.now()


def is_usable(device: torch.device) -> bool:
    """False after a failed assertion in a kernel, which ends a card's work for this process."""
    try:
        return not torch.zeros(1, device=device).sum().item()
    except torch.OutOfMemoryError:
        return True
    except RuntimeError:
        return False


def is_out_of_memory(error: Exception) -> bool:
    """Whether an error says that a device's memory is full."""
    signs = ("out of memory", "can't allocate memory", "not enough memory", "alloc_failed")
    text = one_line(error)[:500].lower()
    return isinstance(error, torch.OutOfMemoryError | MemoryError) or any(x in text for x in signs)


def forbid_spilling(device: torch.device) -> None:
    """Have a full GPU raise an error. Windows' driver would go on in main memory, far slower."""
    if device.type == "cpu" or not has_windows_drivers():
        return
    with log.tolerating(_ASKING):
        module = torch.get_device_module(device)
        free, total = module.mem_get_info(device)
        fraction = (free + module.memory_reserved(device)) / total - _FOR_DRIVER
        if 0 < fraction < module.get_per_process_memory_fraction(device):
            module.set_per_process_memory_fraction(fraction, device)


def allocated_memory(device: torch.device) -> int:
    """The bytes that tensors hold on a GPU now; 0 if it doesn't tell."""
    if device.type == "cpu":
        return 0
    try:
        return torch.get_device_module(device).memory_allocated(device)
    except Exception as error:
        log.tolerated(_ASKING, error)
        return 0


def free_memory(device: torch.device) -> float:
    """The bytes that further tensors could take on a GPU now; infinite if it doesn't tell."""
    within_reach = spare_memory(device, peak=0)
    return within_reach - allocated_memory(device) if within_reach else math.inf


def is_capturing(device: torch.device) -> bool:
    """Whether a graph is being captured on this device, so that nothing may wait for it."""
    if device.type in ("cpu", "meta"):
        return False
    try:
        return torch.get_device_module(device).is_current_stream_capturing()
    except Exception as error:
        log.tolerated(_ASKING, error)
        return False


class Moment:
    """A point in the host's time, and the same point in a card's queue. Only `catch_up` waits.

    Where the device's events fail, only the host's time counts.

    Args:
        excluded: The seconds so far that don't count, such as those of checks.
    """

    def __init__(self, device: torch.device, excluded: float):
        self.time = _time.now()
        self.is_on_card = device.type not in ("cpu", "meta")
        self._excluded = excluded
        self._paused = pauses.paused_seconds()
        self._device = device
        self._event: Any = None
        self._has_caught_up = False
        if self.is_on_card and device.type != "mps":  # whose events can't be asked in time
            with log.tolerating(_ASKING):
                module: Any = torch.get_device_module(device)
                event = module.Event(enable_timing=True)
                event.record(module.current_stream(device))
                self._event = event

    @property
    def is_reached(self) -> bool:
        """Whether the card has come this far."""
        try:
            return self._event is None or self._event.query()
        except Exception as error:
            log.tolerated(_ASKING, error)
            self._event = None
            return True

    def catch_up(self) -> None:
        """Wait for what the GPU was given earlier, and count that wait as earlier too. Blocks.

        A host may be many steps ahead of its GPU. A pass that is checked or shared has to wait for
        that backlog at some point, and would be charged for it.
        """
        if not self.is_on_card or self._has_caught_up:
            return
        self._has_caught_up = True
        began = _time.now()
        if self._event is None:
            finished(self._device)
        else:
            self._event.synchronize()
        self.time += _time.now() - began

    def since(self, earlier: Moment) -> tuple[float, float]:
        """The seconds between two moments that are reached: on the host, and on the card."""
        on_card = 0.0
        if self._event is not None and self._device == earlier._device:
            with log.tolerating(_ASKING):
                on_card = earlier._event.elapsed_time(self._event) / 1000
                on_card -= self._paused - earlier._paused  # a GPU's clock knows of no pause
        excluded = self._excluded - earlier._excluded
        return max(0.0, self.time - earlier.time - excluded), max(0.0, on_card - excluded)


class Stopwatch:
    """Adds up stretches of a device's work. It waits for nothing.

    Args:
        now: Gives the present moment.
    """

    def __init__(self, now: Callable[[], Moment]):
        self._now = now
        self._stretches: list[tuple[Moment, Moment]] = []
        self._is_stopped = False

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Around one stretch."""
        start = self._now()
        yield
        self._stretches.append((start, self._now()))

    def stop(self) -> None:
        """No stretch follows."""
        self._is_stopped = True

    @property
    def is_known(self) -> bool:
        """Whether it is stopped, and the card has come that far."""
        return self._is_stopped and all(end.is_reached for _, end in self._stretches[-1:])

    @property
    def seconds(self) -> float:
        """The time of all stretches, on the host or on the card, whichever is longer."""
        return sum(max(end.since(start)) for start, end in self._stretches)

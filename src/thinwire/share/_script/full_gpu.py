"""Work of thinwire's own that may find the GPU full, and then has another way to get done."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import torch

from thinwire._base import log
from thinwire.share._script.devices import finished, is_out_of_memory

Result = TypeVar("Result")


def unless_full(attempt: Callable[[], Result], instead: Callable[[], Result]) -> Result:
    """The result of `attempt`, or that of `instead` if the attempt runs out of memory."""
    try:
        return attempt()
    except Exception as error:
        if not is_out_of_memory(error):
            raise
        log.tolerated("an attempt on a full GPU", error)
    # Outside the handler, since the error's frames hold all that the attempt has allocated.
    return instead()


def on_device_or_cpu(work: Callable[[torch.device], Result], device: torch.device) -> Result:
    """Do some work on a device, or on the CPU if that device is full.

    The work may change nothing before its last allocation.
    """

    def on_cpu() -> Result:
        finished(device)  # the attempt's copies may still read what the CPU is about to write
        return work(torch.device("cpu"))

    return work(device) if device.type == "cpu" else unless_full(lambda: work(device), on_cpu)

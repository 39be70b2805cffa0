"""Which device a process of a real run computes on, and how much of its memory is free."""

from __future__ import annotations

import os
import socket

import torch

from thinwire._base import log
from thinwire._base.torch_internals import BEFORE_2_7
from thinwire.errors import InputError

_ASKING = "a function that not all kinds of GPU have"

_before_backward: dict[torch.device, int] = {}
"""The most bytes that a GPU has held when a backward pass began under `cudnn.benchmark`."""


def current_accelerator(check_available: bool = False) -> torch.device | None:
    """The accelerator that torch is built for. With `check_available`, only if there is one."""
    if not BEFORE_2_7:
        return torch.accelerator.current_accelerator(check_available=check_available)
    # That release's own function starts the driver, and raises if it finds no device.
    if check_available and not torch.accelerator.is_available():
        return None
    builds = {
        "cuda": torch.backends.cuda.is_built(),
        "xpu": getattr(torch.version, "xpu", None),
        "mps": torch.backends.mps.is_built(),
    }
    return next((torch.device(kind) for kind, is_built in builds.items() if is_built), None)


def choose_device(asked: str, local_rank: int = 0) -> torch.device:
    """The device for one of a host's processes.

    Args:
        asked: "cpu"; "cuda", "xpu" or "mps" for one device a process, shared where there are fewer;
            with an index, as "cuda:1", that one for all processes; "auto" is the accelerator where
            there is one.
        local_rank: of the process, among those of its host.

    Raises:
        InputError: not there; says what is.
    """
    here = current_accelerator(check_available=True)
    count = 0 if here is None else torch.accelerator.device_count()
    if asked == "cpu" or (asked == "auto" and not count):
        return torch.device("cpu")
    if here is not None and count:
        if asked in ("auto", here.type):
            return torch.device(here.type, local_rank % count)
        if asked in (f"{here.type}:{index}" for index in range(count)):
            return torch.device(asked)
    raise InputError(f"--device {asked}: {_what_is_here(asked, here, count)}")


def use_device(asked: str) -> torch.device:
    """Choose this process's device by its LOCAL_RANK, and make it the accelerator's current one."""
    device = choose_device(asked, int(os.environ.get("LOCAL_RANK", "0")))
    if device.type != "cpu":
        torch.accelerator.set_device_index(device)
    return device


def _what_is_here(asked: str, here: torch.device | None, count: int) -> str:
    host = f"host {socket.gethostname()!r}"
    if here is not None and count:
        indices = "" if count == 1 else f" to {here.type}:{count - 1}"
        return f"{host} has cpu, {here.type} and {here.type}:0{indices}"
    built = current_accelerator()
    if built is not None and asked.partition(":")[0] == built.type:
        why = "if there is a GPU, install its driver and look at CUDA_VISIBLE_DEVICES"
    else:
        why = f"this torch is built for {'cpu alone' if built is None else f'cpu and {built.type}'}"
    return f"{host} has cpu alone; {why}"


def spare_memory(device: torch.device, peak: int | None = None) -> int:
    """The bytes that a GPU has free at a peak, by default this process's; 0 if it doesn't tell."""
    if device.type == "cpu":
        return 0
    try:
        module = torch.get_device_module(device)
        within_reach = module.mem_get_info(device)[0] + module.memory_reserved(device)
        if fraction := getattr(module, "get_per_process_memory_fraction", None):
            total = module.get_device_properties(device).total_memory
            within_reach = min(within_reach, int(fraction(device) * total))
        return within_reach - (_peak_so_far(device) if peak is None else peak)
    except Exception as error:
        log.tolerated(_ASKING, error)
        return 0


def note_activations(device: torch.device) -> None:
    """A backward pass is about to begin, so the GPU holds what the forward pass has kept."""
    if device.type == "cuda" and torch.backends.cudnn.benchmark and torch.cuda.is_initialized():
        held = torch.cuda.memory_stats_as_nested_dict(device)["allocated_bytes"]["all"]["current"]
        _before_backward[device] = max(_before_backward.get(device, 0), held)


def _peak_and_cache(device: torch.device) -> tuple[int, int]:
    """The bytes of the tensors at their peak, and those that the allocator holds now."""
    if device.type == "cuda":
        # torch's functions flatten and sort all statistics for each number, and steps ask often.
        stats = torch.cuda.memory_stats_as_nested_dict(device)
        return stats["allocated_bytes"]["all"]["peak"], stats["reserved_bytes"]["all"]["current"]
    module = torch.get_device_module(device)
    return module.max_memory_allocated(device), module.memory_reserved(device)


def _peak_so_far(device: torch.device) -> int:
    """The process's peak, without the workspaces that `cudnn.benchmark` has only tried.

    Those fill most of the free memory, and torch empties its cache after each. The cache holds all
    other peaks, except for the activations of a backward pass in which it was emptied.
    """
    module = torch.get_device_module(device)
    peak = module.max_memory_allocated(device)
    if device not in _before_backward:
        return peak
    return min(peak, module.memory_reserved(device) + _before_backward[device])


class TrainingPeak:
    """The most that a GPU's tensors take from now on, as far as `note` has seen.

    torch's own peak may stem from before the training, and isn't reset since scripts read it. While
    it stands, the allocator's cache tells instead, which grows to hold each peak and then stays.

    Attributes:
        size: In bytes. None if the device doesn't tell.
    """

    def __init__(self, device: torch.device):
        self.size: int | None = None
        self._device = device
        self._earlier = 0
        if device.type == "cpu":
            return
        with log.tolerating(_ASKING):
            self._module = torch.get_device_module(device)
            self._leave_out_peak()
            self.size = 0

    def pass_over(self) -> None:
        """What has run since the last `note` was untypical, so a peak that it has set is none."""
        if self.size is not None:
            with log.tolerating(_ASKING):
                self._leave_out_peak()

    def _leave_out_peak(self) -> None:
        peak = self._module.max_memory_allocated(self._device)
        if peak != self._earlier:
            self._earlier = peak
            if spare_memory(self._device, peak) < peak:  # the cache may still hold that peak
                self._module.empty_cache()

    def note(self) -> None:
        """Call this around passes, since a script may empty the cache between them."""
        if self.size is None:
            return
        try:
            peak, cache = _peak_and_cache(self._device)
            if peak == self._earlier:
                peak = min(peak, cache)
            self.size = max(self.size, peak)
        except Exception as error:
            log.tolerated(_ASKING, error)
            self.size = None

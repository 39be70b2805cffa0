"""AMD GPUs and Apple silicon, through the device layer of Zeus (the extra `energy`).

Zeus knows which AMD cards have a counter that can be trusted. Its `ZeusMonitor` isn't used: that
starts processes, and gives 0 J for a window that is too short.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

from thinwire._base.system.kind import is_apple_silicon
from thinwire.energy.tracks import Kind, Source

APPLE_CPU, APPLE_GPU = "Apple CPU", "Apple GPU"

_APPLE_PARTS = {
    APPLE_CPU: ("cpu_total_mj",),  # holds the fields of single cores and clusters
    APPLE_GPU: ("gpu_mj", "gpu_sram_mj"),
    "Apple memory": ("dram_mj",),
}
_UPDATE = 0.1
"""Seconds between two values of a sensor. Zeus doesn't say; NVIDIA's is assumed."""


def has_amd() -> bool:
    """Whether ROCm's driver is loaded."""
    return Path("/dev/kfd").exists()


def is_apple() -> bool:
    """Whether this is a Mac with Apple silicon."""
    return is_apple_silicon()


def amd_sources() -> tuple[list[Source], list[str]]:
    """A sensor for each visible AMD GPU, identified by PCI address, and why others have none."""
    try:
        gpus = _amd_gpus(import_module("zeus.device.gpu.amd")).gpus
    except Exception as error:  # ROCm's bindings raise many kinds where versions don't match
        return [], [_reason("AMD GPUs", error)]
    sources, reasons = [], []
    for index, gpu in enumerate(gpus):
        try:
            sources.append(_amd_source(index, gpu))
        except Exception as error:
            reasons.append(_reason(f"AMD gpu{index}", error))
    return sources, reasons or ([] if gpus else ["AMD GPUs: none is visible"])


@functools.cache
def _amd_gpus(module: Any) -> Any:
    """Made once: that takes half a second, and the library shuts down when it is collected."""
    if not module.amdsmi_is_available():
        raise OSError("amdsmi can't be loaded; it needs ROCm 6.3 or newer")
    return module.AMDGPUs()


def _amd_source(index: int, gpu: Any) -> Source:
    name = f"gpu{index} {gpu.get_name()}"
    notes = (f"{name}: the joules are those of both dies of the GPU",) if "MI250" in name else ()

    def source(kind: Kind, how: str, read_milli: Callable[[], int], **timing: Any) -> Source:
        read_milli()
        return Source(
            name=name,
            identity=import_module("amdsmi").amdsmi_get_gpu_device_bdf(gpu.handle).lower(),
            how=f"AMD SMI's {how}",
            kind=kind,
            read=lambda: read_milli() / 1000,
            notes=lambda: notes,
            **{"update": _UPDATE, **timing},
        )

    if gpu.supports_get_total_energy_consumption():
        return source("counter", "energy counter", gpu.get_total_energy_consumption)
    try:
        return source("power", "power, added up", gpu.get_instant_power_usage, interval=0.05)
    except import_module("zeus.device.gpu.common").ZeusGPUNotSupportedError:
        read = gpu.get_average_power_usage
        return source("power", "averaged power, added up", read, interval=0.05, update=1.0)


def apple_sources() -> tuple[list[Source], list[str]]:
    """Sensors for the chip's CPU, GPU and memory, and why one of them has none."""
    try:
        import_module("zeus_apple_silicon")
        chip = import_module("zeus.device.soc.apple").AppleSilicon()
        available = chip.get_available_metrics()
    except Exception as error:
        return [], [_reason("Apple silicon", error)]

    def joules(fields: tuple[str, ...]) -> float:
        reading = chip.get_total_energy_consumption()
        return sum(getattr(reading, field) for field in fields if field in available) / 1000

    sources, reasons = [], []
    for name, fields in _APPLE_PARTS.items():
        if fields[0] in available:
            read, how = functools.partial(joules, fields), "Apple's energy counters"
            sources.append(Source(name=name, how=how, kind="counter", read=read, update=_UPDATE))
        else:
            reasons.append(f"{name}: this chip has no counter for it")
    return sources, reasons


def _reason(what: str, error: Exception) -> str:
    if isinstance(error, ImportError):
        return f"{what}: {error} (in thinwire's folder: pip install '.[energy]')"
    return f"{what}: {str(error) or type(error).__name__}"

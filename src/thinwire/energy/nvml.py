"""NVIDIA GPUs: the counter of joules since the driver was loaded, else power added up over time."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from thinwire.energy._nvml import Device, NVMLFailure, load_library
from thinwire.energy.tracks import Source

_UPDATE = 0.1
"""Seconds after which the counter and the power sensor change, on most cards."""

_AVERAGE = 1.0
"""Seconds over which the older call for power averages on most cards since Ampere."""

_INTERVAL = 0.05

_THROTTLES = {0x4: "its power limit", 0x20 | 0x40: "heat", 0x80: "its power supply"}
"""Bits of NVML's reasons for a lower clock."""


def nvml_sources(visible: str | None = None) -> tuple[list[Source], list[str]]:
    """A sensor for each GPU, and why others have none.

    Args:
        visible: CUDA_VISIBLE_DEVICES of the process that is measured; None: all GPUs.
    """
    sources = []
    try:
        devices, reasons = load_library().devices(visible)
    except NVMLFailure as error:
        return [], [str(error)]
    for device in devices:
        try:
            sources.append(_source(device))
        except NVMLFailure as error:
            shared = ", which is split into instances (MIG)" if _is_cut(device) else ""
            reasons.append(f"{error}{shared}")
    return sources, reasons or ([] if devices else ["NVIDIA GPUs: none is visible"])


def _source(device: Device) -> Source:
    def notes() -> Iterator[str]:
        if _is_cut(device):
            yield f"{device.name}: split into instances (MIG): the joules are the whole GPU's"
        processes = device.processes()
        if len(processes) > 1:
            listed = ", ".join(map(str, processes))
            yield f"{device.name}: the joules are those of all its processes: {listed}"
        if causes := _throttled_by(device):
            yield f"{device.name}: throttled by {' and '.join(causes)}"

    def joules() -> float:
        return device.call("nvmlDeviceGetTotalEnergyConsumption") / 1000

    try:
        joules()
    except NVMLFailure as error:
        if not error.unsupported:
            raise
    else:
        return Source(
            name=device.name,
            identity=device.uuid,
            how="NVML's energy counter",
            kind="counter",
            read=joules,
            update=_UPDATE,
            notes=notes,
        )
    watts, update, how = _power(device)
    return Source(
        name=device.name,
        identity=device.uuid,
        how=how,
        kind="power",
        read=watts,
        update=update,
        interval=_INTERVAL,
        notes=notes,
    )


def _power(device: Device) -> tuple[Callable[[], float], float, str]:
    """How watts are read, see `Source.update`, and what they are."""
    nvml = device.library.module

    def instant() -> float:
        field = nvml.NVML_FI_DEV_POWER_INSTANT, nvml.NVML_POWER_SCOPE_GPU
        value = device.call("nvmlDeviceGetFieldValues", [field])[0]
        if value.nvmlReturn != nvml.NVML_SUCCESS:
            raise NVMLFailure(f"{device.name}: its power can't be read", unsupported=True)
        return value.value.uiVal / 1000

    def average() -> float:
        return device.call("nvmlDeviceGetPowerUsage") / 1000

    try:
        if hasattr(nvml, "NVML_POWER_SCOPE_GPU") and instant() > 0:
            return instant, _UPDATE, "NVML's power, added up"
    except NVMLFailure:
        pass
    average()
    return average, _AVERAGE, "NVML's averaged power, added up"


def _throttled_by(device: Device) -> list[str]:
    bits = device.clock_reasons()
    return [cause for mask, cause in _THROTTLES.items() if bits & mask]


def _is_cut(device: Device) -> bool:
    try:
        return device.call("nvmlDeviceGetMigMode")[0] == 1
    except NVMLFailure:
        return False

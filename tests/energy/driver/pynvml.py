"""A stand-in for nvidia-ml-py whose cards live in a JSON file: no real device is ever touched.

Put this folder first on Python's path. The file is named by FAKE_NVML, and outlives a process that
is killed, as a driver does.
"""

from __future__ import annotations

import json
import os
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

NVML_SUCCESS = 0
NVML_ERROR_NOT_SUPPORTED = 3
NVML_ERROR_NO_PERMISSION = 4
NVML_ERROR_NOT_FOUND = 6
NVML_ERROR_DRIVER_NOT_LOADED = 9
NVML_ERROR_FUNCTION_NOT_FOUND = 13
NVML_ERROR_GPU_IS_LOST = 15
NVML_FI_DEV_POWER_INSTANT = 186
NVML_POWER_SCOPE_GPU = 0
NVML_CLOCK_SM = 1

CARD: dict[str, Any] = {
    "name": "Fake V100",
    "uuid": "GPU-0",
    "energy_mj": 5_000_000,
    "power_mw": 100_000,
    "mig": 0,
    "pids": [],
    "clocks": [1530, 1335, 1140, 952, 757],
    "locked": None,
    "throttled": 9999,
    "throttle_bits": 0,
    "limit_mw": 250_000,
    "enforced_mw": None,
    "limits_mw": [100_000, 250_000],
    "fails": {},
    "calls": [],
}
"""What a card is like unless a test says otherwise; `fails` is error codes by function."""


class NVMLError(Exception):
    """As the library's: the code is its `value`."""

    def __init__(self, value: int):
        super().__init__(value)
        self.value = value

    def __str__(self) -> str:
        return {3: "Not Supported", 4: "Insufficient Permissions"}.get(self.value, "Failed")


def write(index: int = 0, **changes: Any) -> None:
    """Change one card."""
    cards = read()
    cards[index].update(changes)
    write_all(cards)


def write_all(cards: list[dict[str, Any]]) -> None:
    """All cards anew."""
    # By renaming, since a sweep reads the clock while its command writes.
    file = Path(os.environ["FAKE_NVML"])
    new = file.with_suffix(f".{os.getpid()}.{threading.get_ident()}")
    new.write_text(json.dumps(cards))
    new.replace(file)


def read() -> list[dict[str, Any]]:
    """All cards."""
    file = Path(os.environ["FAKE_NVML"])
    return json.loads(file.read_text()) if file.exists() else [dict(CARD)]


def _card(handle: int, function: str) -> dict[str, Any]:
    card = read()[handle]
    if function in card["fails"]:
        raise NVMLError(card["fails"][function])
    return card


def nvmlInit() -> None:
    if not read():
        raise NVMLError(NVML_ERROR_DRIVER_NOT_LOADED)


def nvmlDeviceGetCount() -> int:
    return len(read())


def nvmlDeviceGetHandleByIndex(index: int) -> int:
    if index >= len(read()):
        raise NVMLError(NVML_ERROR_NOT_FOUND)
    _card(index, "nvmlDeviceGetHandleByIndex")
    return index


def nvmlDeviceGetHandleByUUID(uuid: str) -> int:
    names = [card["uuid"] for card in read()]
    if uuid not in names:
        raise NVMLError(NVML_ERROR_NOT_FOUND)
    return names.index(uuid)


def nvmlDeviceGetUUID(handle: int) -> str:
    return _card(handle, "nvmlDeviceGetUUID")["uuid"]


def nvmlDeviceGetName(handle: int) -> str:
    return _card(handle, "nvmlDeviceGetName")["name"]


def nvmlDeviceGetTotalEnergyConsumption(handle: int) -> int:
    return _card(handle, "nvmlDeviceGetTotalEnergyConsumption")["energy_mj"]


def nvmlDeviceGetPowerUsage(handle: int) -> int:
    return _card(handle, "nvmlDeviceGetPowerUsage")["power_mw"]


def nvmlDeviceGetFieldValues(handle: int, fields: list[tuple[int, int]]) -> list[Any]:
    assert fields == [(NVML_FI_DEV_POWER_INSTANT, NVML_POWER_SCOPE_GPU)]
    power = _card(handle, "nvmlDeviceGetFieldValues")["power_mw"]
    return [SimpleNamespace(nvmlReturn=NVML_SUCCESS, value=SimpleNamespace(uiVal=power))]


def nvmlDeviceGetMigMode(handle: int) -> list[int]:
    return [_card(handle, "nvmlDeviceGetMigMode")["mig"]] * 2


def nvmlDeviceGetComputeRunningProcesses(handle: int) -> list[Any]:
    pids = _card(handle, "nvmlDeviceGetComputeRunningProcesses")["pids"]
    return [SimpleNamespace(pid=pid) for pid in pids]


def nvmlDeviceGetClockInfo(handle: int, kind: int) -> int:
    assert kind == NVML_CLOCK_SM
    card = _card(handle, "nvmlDeviceGetClockInfo")
    return min(card["locked"][0] if card["locked"] else 1530, card["throttled"])


def nvmlDeviceGetCurrentClocksThrottleReasons(handle: int) -> int:
    return _card(handle, "nvmlDeviceGetCurrentClocksThrottleReasons")["throttle_bits"]


def nvmlDeviceGetSupportedMemoryClocks(handle: int) -> list[int]:
    _card(handle, "nvmlDeviceGetSupportedMemoryClocks")
    return [877, 405]


def nvmlDeviceGetSupportedGraphicsClocks(handle: int, memory: int) -> list[int]:
    assert memory == 877
    return _card(handle, "nvmlDeviceGetSupportedGraphicsClocks")["clocks"]


def nvmlDeviceGetPowerManagementLimit(handle: int) -> int:
    return _card(handle, "nvmlDeviceGetPowerManagementLimit")["limit_mw"]


def nvmlDeviceGetEnforcedPowerLimit(handle: int) -> int:
    card = _card(handle, "nvmlDeviceGetEnforcedPowerLimit")
    return card["enforced_mw"] or card["limit_mw"]


def nvmlDeviceGetPowerManagementLimitConstraints(handle: int) -> list[int]:
    return _card(handle, "nvmlDeviceGetPowerManagementLimitConstraints")["limits_mw"]


def nvmlDeviceSetGpuLockedClocks(handle: int, low: int, high: int) -> None:
    _set(handle, "nvmlDeviceSetGpuLockedClocks", locked=[low, high])


def nvmlDeviceResetGpuLockedClocks(handle: int) -> None:
    _set(handle, "nvmlDeviceResetGpuLockedClocks", locked=None)


def nvmlDeviceSetPowerManagementLimit(handle: int, limit: int) -> None:
    _set(handle, "nvmlDeviceSetPowerManagementLimit", limit_mw=limit)


def _set(handle: int, function: str, **changes: Any) -> None:
    card = _card(handle, function)
    write(handle, **changes, calls=[*card["calls"], [function, *changes.values()]])

"""A sweep keeps to the limits of a GPU's owner, and undoes only what it has set itself."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import Mock

import pytest

from thinwire.energy import Energy, restore
from thinwire.energy.control import ControlError, controls_of
from thinwire.energy.restore import restore_leftovers, restored
from thinwire.energy.sweep import Request, sweep

FORBIDDEN, LOST = 4, 15
IDLE, SET_BY_USER, POWER_CAP = 0x1, 0x2, 0x4


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The state file. test_restore.py tests the watchdog, whose process would be slow here."""
    monkeypatch.setattr(restore, "_start_watchdog", lambda file: Mock())
    return tmp_path / "clocks.json"


def install(nvml: ModuleType, *cards: dict[str, Any]) -> None:
    """GPUs whose driver allows 600 W."""
    plain = nvml.CARD | {"limits_mw": [100_000, 600_000]}
    nvml.write_all([plain | {"uuid": f"GPU-{i}"} | card for i, card in enumerate(cards)])


def of_all(nvml: ModuleType, key: str) -> list[Any]:
    return [card[key] for card in nvml.read()]


def run_sweep(what: str, file: Path, work: Callable[[], None] = lambda: None) -> None:
    controls = controls_of(what)
    parts = {control.device.name: 1.0 for control in controls}
    meter = Mock(stop=lambda: Energy(elapsed=1.0, joules=1.0, parts=parts))
    sweep(controls, work, meter, Request(settings=3), file)


def kill_a_sweep(nvml: ModuleType, file: Path, what: str, value: int) -> None:
    """Leave the GPUs and the file as a kill of the sweep and its watchdog does."""
    with restored(controls_of(what), file) as set_all:
        set_all(value)
        cards, text = nvml.read(), file.read_text()
    nvml.write_all(cards)
    file.write_text(text)


@pytest.mark.parametrize(
    ("cards", "top_mw"),
    [
        ([{"limit_mw": 300_000}], 300_000),
        ([{"limit_mw": 272_500}], 272_000),
        ([{"limit_mw": 300_000, "enforced_mw": 200_000}], 200_000),
        ([{"limit_mw": 300_000, "fails": {"nvmlDeviceGetEnforcedPowerLimit": 3}}], 300_000),
        ([{"limit_mw": 450_000}, {"limit_mw": 273_000}], 270_000),
    ],
)
def test_a_power_sweep_begins_at_the_present_limit_and_keeps_a_lock(nvml, file, cards, top_mw):
    install(nvml, *(card | {"locked": [952, 952]} for card in cards))
    seen = []
    run_sweep("power", file, lambda: seen.extend(of_all(nvml, "limit_mw")))
    assert seen[0] == max(seen) == top_mw
    assert of_all(nvml, "limit_mw") == [card["limit_mw"] for card in cards]
    assert of_all(nvml, "locked") == [[952, 952]] * len(cards)


def test_a_limit_at_the_drivers_minimum_leaves_nothing_to_sweep(nvml, file):
    install(nvml, {"limit_mw": 100_000})
    with pytest.raises(ControlError, match="fewer than two settings"):
        run_sweep("power", file)
    assert of_all(nvml, "calls") == [[]]


def test_the_limit_of_a_killed_sweep_is_not_taken_for_the_owners(nvml, file):
    kill_a_sweep(nvml, file, "power", 150)
    seen = []
    run_sweep("power", file, lambda: seen.extend(of_all(nvml, "limit_mw")))
    assert seen[0] == nvml.read()[0]["limit_mw"] == 250_000


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_limit_that_the_owner_lowers_meanwhile_stays(nvml, file, is_interrupted):
    def work() -> None:
        nvml.write(limit_mw=111_000)
        if is_interrupted:
            raise KeyboardInterrupt

    with pytest.raises(ControlError, match="somebody else"):
        run_sweep("power", file, work)
    assert nvml.read()[0]["calls"] == [["nvmlDeviceSetPowerManagementLimit", 250_000]]
    assert restore_leftovers(file) == 0


@pytest.mark.parametrize(
    ("what", "value", "key", "newer"),
    [("power", 150, "limit_mw", 120_000), ("clock", 1335, "locked", [952, 952])],
)
def test_what_the_owner_has_set_after_a_kill_stays(nvml, file, what, value, key, newer):
    kill_a_sweep(nvml, file, what, value)
    nvml.write(**{key: newer})
    with pytest.raises(ControlError, match="left as it is"):
        restore_leftovers(file)
    assert restore_leftovers(file) == 0
    assert of_all(nvml, key) == [newer]


@pytest.mark.parametrize(
    ("clock", "reasons"), [(1140, 0), (1140, IDLE), (757, 0), (1530, SET_BY_USER)]
)
def test_a_lock_on_any_gpu_stops_a_sweep_of_clocks_before_it_sets_one(nvml, file, clock, reasons):
    install(nvml, {}, {"locked": [clock, clock], "throttle_bits": reasons})
    with pytest.raises(ControlError, match=f"gpu1 .* seems to be locked at {clock} MHz"):
        run_sweep("clock", file)
    assert of_all(nvml, "calls") == [[], []]


@pytest.mark.parametrize(("clock", "reasons"), [(1530, 0), (135, IDLE), (1200, POWER_CAP)])
def test_a_free_gpu_does_not_seem_locked(nvml, clock, reasons):
    nvml.write(throttled=clock, throttle_bits=reasons)
    assert controls_of("clock")[0].apparent_lock() is None


def test_the_lock_of_a_killed_sweep_is_not_taken_for_the_owners(nvml, file):
    kill_a_sweep(nvml, file, "clock", 952)
    run_sweep("clock", file)
    assert of_all(nvml, "locked") == [None]


def test_a_sweep_that_fails_unlocks_only_the_gpus_that_it_has_locked(nvml, file):
    unnoticed = {"locked": [1530, 1530]}
    install(nvml, {}, unnoticed | {"fails": {"nvmlDeviceSetGpuLockedClocks": FORBIDDEN}}, unnoticed)
    with pytest.raises(ControlError, match=r"gpu1 .*takes root"):
        run_sweep("clock", file)
    assert of_all(nvml, "locked") == [None, [1530, 1530], [1530, 1530]]


def test_a_gpu_that_is_lost_in_a_sweep_holds_up_neither_the_others_nor_later_sweeps(nvml, file):
    def work() -> None:
        nvml.write(0, fails={"nvmlDeviceGetHandleByIndex": LOST})
        raise ZeroDivisionError

    install(nvml, {}, {})
    with pytest.raises(ControlError, match="GPU-0"):
        run_sweep("clock", file, work)
    assert of_all(nvml, "locked") == [[1530, 1530], None]
    run_sweep("clock", file)
    nvml.write(0, fails={})
    assert restore_leftovers(file) == 1
    assert of_all(nvml, "locked") == [None, None]


def test_a_state_file_of_version_0_12_is_restored(nvml, file):
    nvml.write(limit_mw=150_000)
    devices = [{"uuid": "GPU-0", "what": "power", "former": 200_000}]
    file.write_text(json.dumps({"boot": restore._boot(), "devices": devices}))
    assert restore_leftovers(file) == 1
    assert of_all(nvml, "limit_mw") == [200_000]

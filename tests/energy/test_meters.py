"""Meters: joules where a sensor gives them, a reason where none does, never 0 J."""

from __future__ import annotations

import math
import sys
import threading
from pathlib import Path

import pytest
from replayed_meter import Recording, ReplayedMeter

from thinwire.energy import Energy, measured, meter_here
from thinwire.energy.nvml import nvml_sources
from thinwire.energy.rapl import rapl_sources
from thinwire.energy.sampled import SampledMeter
from thinwire.energy.tracks import Source

RANGE = 262_143_328_850
"""Microjoules at which a real counter begins again."""


class Clock:
    """Seconds that pass when a test says so."""

    def __init__(self) -> None:
        self.time = 0.0

    def __call__(self) -> float:
        return self.time


def replay(kind: str, readings: dict, **options) -> Energy:
    meter = ReplayedMeter([Recording(name="gpu0", kind=kind, readings=readings, **options)])
    with measured(meter) as window:
        pass
    return window.energy


def test_constant_power_gives_power_times_time():
    energy = replay("power", {i / 10: 100.0 for i in range(101)})
    assert energy.joules == pytest.approx(1000.0)
    assert energy.watts == pytest.approx(100.0)
    assert energy.error == pytest.approx(0.01)
    assert energy.notes == ()


def test_a_counter_and_the_same_power_added_up_agree_within_the_stated_error():
    def watts(t: float) -> float:
        return 200 + 100 * math.sin(t)

    times = [i / 10 for i in range(300)]
    joules = {t: 200 * t - 100 * math.cos(t) for t in times}
    counted, added = replay("counter", joules), replay("power", {t: watts(t) for t in times})
    assert counted.joules is not None
    assert added.joules is not None
    assert abs(added.joules / counted.joules - 1) < added.error < 0.05


@pytest.mark.parametrize(
    ("readings", "options", "reason"),
    [
        ({0.0: 5.0, 0.02: 5.0}, {}, "20 ms are below the sensor's resolution, 100 ms"),
        ({0.0: 5.0, 9.0: 5.0}, {}, "the same value for 9.0 s"),
        ({0.0: 5.0, 1.0: 2.0, 2.0: 9.0}, {}, "went back in the window"),
        ({0.0: 5.0, 1.0: "permission denied"}, {}, "permission denied"),
        ({0.0: 5.0, 500.0: 2.0}, {"wrap": 262e3}, "may have wrapped more than once"),
        ({}, {}, "same value"),
    ],
)
def test_what_cannot_be_measured_has_a_reason_and_no_joules(readings, options, reason):
    energy = replay("counter", readings, **options)
    assert (energy.joules, energy.watts) == (None, None)
    assert reason in energy.reason
    assert str(energy).startswith("not measurable here: ")


def test_a_gap_in_power_is_named_and_widens_the_error():
    whole = {i / 10: 100.0 + i for i in range(101)}
    gap = {t: w for t, w in whole.items() if not 2 < t < 8}
    energy, complete = replay("power", gap), replay("power", whole)
    assert "no reading for 6.0 of 10.0 s" in energy.notes[0]
    assert energy.error > complete.error


def test_a_counter_that_begins_again_is_added_up():
    energy = replay("counter", {0.0: 90.0, 1.0: 10.0, 2.0: 95.0, 3.0: 5.0}, wrap=4e5)
    assert energy.joules == pytest.approx(4e5 - 80 + 85 + 4e5 - 90)


def test_devices_that_say_nothing_are_named_beside_those_that_do():
    meter = ReplayedMeter(
        [
            Recording.of_power("gpu0", {0.0: 100.0, 10.0: 100.0}),
            Recording.of_power("gpu1", {0.0: 100.0, 1.0: "fell off the bus"}),
        ]
    )
    meter.start()
    energy = meter.stop()
    assert energy.parts == {"gpu0": 1000.0}
    assert "not in the joules: gpu1: fell off the bus" in energy.notes


def zone(root: Path, name: str, kind: str, *, energy: int = 0, most: int | None = RANGE) -> Path:
    """A zone of a powercap tree."""
    folder = root / name
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "name").write_text(f"{kind}\n")
    (folder / "energy_uj").write_text(f"{energy}\n")
    if most is not None:
        (folder / "max_energy_range_uj").write_text(f"{most}\n")
    return folder / "energy_uj"


def read_through(root: Path, file: Path, values: list[int], *, seconds: float = 60.0) -> Energy:
    """What a meter makes of a counter's values, each read that much later."""
    clock = Clock()
    meter = SampledMeter(*rapl_sources(root), now=clock)
    file.write_text(str(values[0]))
    meter.start()
    for value in values[1:-1]:
        clock.time += seconds
        file.write_text(str(value))
        meter._read()
    clock.time += seconds
    file.write_text(str(values[-1]))
    return meter.stop()


def test_a_processor_counter_that_wraps_gives_the_joules_between(tmp_path):
    file = zone(tmp_path, "intel-rapl:0", "package-0")
    before, after = round(0.95 * RANGE), round(0.01 * RANGE)
    energy = read_through(tmp_path, file, [before, after])
    assert energy.joules == pytest.approx((after + RANGE - before) / 1e6, abs=1e-6)


def test_three_wraps_between_four_readings_are_all_counted(tmp_path):
    file = zone(tmp_path, "intel-rapl:0", "package-0")
    parts = [round(part * RANGE) for part in (0.9, 0.8, 0.7, 0.6)]
    energy = read_through(tmp_path, file, parts)
    assert energy.joules == pytest.approx(2.7 * RANGE / 1e6, abs=2e-6)


def test_a_wrap_of_unknown_range_is_left_out_and_named(tmp_path):
    file = zone(tmp_path, "intel-rapl:0", "package-0", most=None)
    energy = read_through(tmp_path, file, [900, 1_000_900, 100, 2_000_100])
    assert energy.joules == pytest.approx(3.0)
    assert any("too few joules" in note for note in energy.notes)


def test_cores_and_psys_are_not_counted_again(tmp_path):
    file = zone(tmp_path, "intel-rapl:0", "package-0")
    zone(tmp_path, "intel-rapl:0:0", "core")
    zone(tmp_path, "intel-rapl:0:1", "dram")
    zone(tmp_path, "intel-rapl:1", "psys")
    zone(tmp_path, "intel-rapl-mmio:0", "package-0")
    assert [s.name for s in rapl_sources(tmp_path)[0]] == ["package-0", "dram-0"]
    energy = read_through(tmp_path, file, [0, 60_000_000])
    assert energy.parts == {"package-0": 60.0}


def test_counters_for_root_only_and_machines_without_any_say_so(tmp_path, monkeypatch):
    sources, reasons = rapl_sources(tmp_path)
    assert not sources
    assert "no energy counter" in reasons[0]

    def refuse(self: Path, *_) -> str:
        if self.name == "energy_uj":
            raise PermissionError(13, "Permission denied")
        return self.open().read()

    zone(tmp_path, "intel-rapl:0", "package-0")
    monkeypatch.setattr(Path, "read_text", refuse)  # root may read everything
    sources, reasons = rapl_sources(tmp_path)
    assert not sources
    assert "root only" in reasons[0]


def window(nvml, clock: Clock, joules: float, seconds: float) -> Energy:
    """What the machine's GPU meter says when its counter moves by that much."""
    meter = SampledMeter(*nvml_sources(), now=clock)
    meter.start()
    clock.time += seconds
    nvml.write(energy_mj=nvml.read()[0]["energy_mj"] + round(1000 * joules))
    return meter.stop()


def test_a_gpu_with_a_counter_is_read_at_both_ends(nvml):
    energy = window(nvml, Clock(), 1000.0, 10.0)
    assert (energy.joules, energy.watts) == (1000.0, 100.0)
    assert energy.how == "NVML's energy counter"
    assert list(energy.parts) == ["gpu0 Fake V100"]


def test_a_window_shorter_than_the_counters_step_is_no_0_joules(nvml):
    assert "20 ms are below the sensor's resolution" in window(nvml, Clock(), 0.0, 0.02).reason


def test_a_driver_that_was_reloaded_spoils_the_window(nvml):
    assert "driver reloaded" in window(nvml, Clock(), -1000.0, 10.0).reason


def test_a_gpu_without_a_counter_has_its_power_added_up(nvml):
    nvml.write(fails={"nvmlDeviceGetTotalEnergyConsumption": nvml.NVML_ERROR_NOT_SUPPORTED})
    sources, _ = nvml_sources()
    assert (sources[0].kind, sources[0].how) == ("power", "NVML's power, added up")
    clock, often = Clock(), threading.Event()

    def read() -> float:
        clock.time += 1.0
        if clock.time > 20:
            often.set()
        return sources[0].read()

    source = Source(name="gpu", how="x", kind="power", read=read, update=1.0, interval=1e-4)
    meter = SampledMeter([source], now=clock)
    meter.start()
    assert often.wait(30)
    energy = meter.stop()
    assert energy.watts == pytest.approx(100.0, rel=0.1)


def test_old_drivers_average_their_power(nvml):
    missing = nvml.NVML_ERROR_NOT_SUPPORTED
    nvml.write(
        fails=dict.fromkeys(
            ("nvmlDeviceGetTotalEnergyConsumption", "nvmlDeviceGetFieldValues"), missing
        )
    )
    assert nvml_sources()[0][0].update == 1.0


def test_a_shared_card_is_said_to_be_shared(nvml):
    nvml.write(mig=1, pids=[12, 7])
    notes = " ".join(window(nvml, Clock(), 1000.0, 10.0).notes)
    assert "the joules are the whole GPU's" in notes
    assert "all its processes: 7, 12" in notes


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"fails": {"nvmlDeviceGetTotalEnergyConsumption": 4}}, "Insufficient Permissions"),
        ({"fails": {"nvmlDeviceGetTotalEnergyConsumption": 4}, "mig": 1}, "instances (MIG)"),
    ],
)
def test_a_gpu_that_refuses_is_named_with_its_reason(nvml, changes, reason):
    nvml.write(**changes)
    energy = SampledMeter(*nvml_sources()).stop()
    assert energy.joules is None
    assert reason in energy.reason
    assert "Fake V100" in energy.reason


def test_only_visible_gpus_are_measured(nvml):
    assert [s.name for s in nvml_sources("GPU-0,GPU-0")[0]] == ["gpu0 Fake V100"]
    assert nvml_sources("")[1] == ["NVIDIA GPUs: none is visible"]
    assert nvml_sources("-1")[1] == ["NVIDIA GPUs: none is visible"]
    assert "'3' names no GPU; there are: GPU-0" in nvml_sources("3")[1][0]


@pytest.mark.parametrize("code", [4, 15], ids=["forbidden", "lost"])
@pytest.mark.parametrize("call", ["HandleByIndex", "UUID", "Name", "TotalEnergyConsumption"])
def test_a_gpu_that_fails_neither_hides_nor_renumbers_the_others(nvml, call, code):
    nvml.write_all([nvml.CARD | {"uuid": f"GPU-{index}"} for index in range(3)])
    nvml.write(1, fails={f"nvmlDeviceGet{call}": code})
    for visible in (None, "0,1,2", "GPU-0,GPU-1,GPU-2"):
        sources, [reason] = nvml_sources(visible)
        names = {source.identity: source.name for source in sources}
        assert names == {"GPU-0": "gpu0 Fake V100", "GPU-2": "gpu2 Fake V100"}
        assert reason.startswith("gpu1")
    for visible in ("2", "GPU-2"):
        sources, reasons = nvml_sources(visible)
        assert ([source.identity for source in sources], reasons) == (["GPU-2"], [])


def test_an_instance_that_cannot_be_opened_does_not_hide_a_gpu(nvml):
    sources, [reason] = nvml_sources("MIG-7,GPU-0")
    assert [source.name for source in sources] == ["gpu1 Fake V100"]
    assert reason.startswith("gpu0: ")


def test_a_number_that_means_two_gpus_is_refused(nvml, monkeypatch):
    """CUDA counts the fastest first, the driver by slot."""
    first = nvml.read()[0]
    nvml.write_all([first, {**first, "name": "Fake P100", "uuid": "GPU-1"}])
    monkeypatch.delenv("CUDA_DEVICE_ORDER", raising=False)
    assert "CUDA_DEVICE_ORDER=PCI_BUS_ID" in nvml_sources("1")[1][0]
    assert [source.name for source in nvml_sources("GPU-1")[0]] == ["gpu0 Fake P100"]
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    assert [source.name for source in nvml_sources("1")[0]] == ["gpu0 Fake P100"]


def test_a_machine_without_sensors_says_what_is_missing(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "pynvml", None)
    with measured(meter_here(powercap=tmp_path)) as found:
        pass
    assert "pip install nvidia-ml-py" in found.energy.reason
    assert "processor: no energy counter" in found.energy.reason

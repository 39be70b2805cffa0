"""The processor's frequency, on a copy of sysfs in a temporary folder."""

from __future__ import annotations

from pathlib import Path

import pytest

from thinwire.energy import Energy
from thinwire.energy.control import ControlError, controls_of
from thinwire.energy.restore import restore_leftovers, restored
from thinwire.energy.sweep import Request, sweep

BEFORE = [3_000_000, 2_000_000]


@pytest.fixture(autouse=True)
def sysfs(tmp_path, monkeypatch) -> Path:
    """A large core that somebody has limited, a small one, and one that is offline."""
    root = tmp_path / "cpufreq"
    for index, (top, limit) in enumerate(zip((3_400_000, 2_000_000), BEFORE, strict=True)):
        (root / f"policy{index}").mkdir(parents=True)
        for name, value in {
            "affected_cpus": index,
            "scaling_min_freq": 800_000,
            "scaling_max_freq": limit,
            "cpuinfo_max_freq": top,
        }.items():
            (root / f"policy{index}" / name).write_text(f"{value}\n")
    (root / "policy2").mkdir()
    monkeypatch.setattr("thinwire.energy.cpufreq.CPUFREQ", root)
    return root


def limits(root: Path) -> list[int]:
    return [int(file.read_text()) for file in sorted(root.glob("*/scaling_max_freq"))]


@pytest.mark.slow
def test_a_sweep_limits_each_core_within_its_range_and_restores(sysfs, tmp_path):
    seen = []

    class Package:
        def start(self) -> None: ...

        def stop(self) -> Energy:
            ghz = limits(sysfs)[0] / 1e6
            joules = (14 + ghz**3) / ghz  # least at 1.91 GHz
            return Energy(elapsed=1 / ghz, joules=joules, parts={"package-0": joules})

    found = sweep(
        controls_of("cpu"), lambda: seen.append(limits(sysfs)), Package(), Request(), tmp_path / "s"
    )
    assert seen[:2] == [BEFORE, [1_500_000, 1_500_000]]
    assert found.best.setting == 1900
    assert limits(sysfs) == BEFORE


@pytest.mark.slow
def test_the_state_file_alone_restores_the_limits(sysfs, tmp_path):
    [control], file = controls_of("cpu"), tmp_path / "state"
    with restored([control], file) as set_all:
        set_all(1000)
        left_by_a_kill = file.read_text()
    control.set(1000, control.former())
    file.write_text(left_by_a_kill)
    assert restore_leftovers(file) == 1
    assert limits(sysfs) == BEFORE


def test_no_core_goes_above_its_owners_limit(sysfs, tmp_path):
    (sysfs / "policy1/scaling_max_freq").write_text("1200000\n")
    with restored(controls_of("cpu"), tmp_path / "state") as set_all:
        set_all(1500)
        assert limits(sysfs) == [1_500_000, 1_200_000]


def test_listed_frequencies_are_taken_where_the_driver_has_them(sysfs):
    for policy in ("policy0", "policy1"):
        (sysfs / policy / "scaling_available_frequencies").write_text("2000000 1190400 400000 \n")
    assert controls_of("cpu")[0].values() == [3000, 2000, 1191]


def test_files_that_cannot_be_written_are_refused_before_anything_runs(tmp_path, monkeypatch):
    def refuse(path: Path, text: str, *_) -> None:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "write_text", refuse)
    controls = controls_of("cpu")
    file = tmp_path / "state"
    with pytest.raises(ControlError, match="takes root"), restored(controls, file) as set_all:
        set_all(1000)
    assert file.read_text() == ""


def test_a_machine_without_cpufreq_says_so(tmp_path, monkeypatch):
    monkeypatch.setattr("thinwire.energy.cpufreq.CPUFREQ", tmp_path / "none")
    with pytest.raises(ControlError, match="no frequency to set"):
        controls_of("cpu")

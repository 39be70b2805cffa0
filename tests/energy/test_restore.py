"""Whatever ends a sweep, the fake card's clock and power limit are as before."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from thinwire.energy.control import ControlError, controls_of
from thinwire.energy.restore import restore_leftovers, restored

SRC = Path(__file__).parents[2] / "src"
WORK = "import sys; print('working', flush=True); sys.stdin.read()"


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nvml) -> Path:
    """Where it is written down what must be put back; processes that are started find the fake."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(Path(nvml.__file__).parent), str(SRC)]))
    return tmp_path / "thinwire/clocks.json"


def thinwire(*words: str) -> subprocess.Popen[str]:
    """The command line in a process of its own."""
    pipe = subprocess.PIPE
    command = [sys.executable, "-m", "thinwire", "energy", *words]
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)


@pytest.fixture
def sweep(file, nvml) -> Iterator[subprocess.Popen[str]]:
    """A sweep whose command works until its input ends."""
    process = thinwire("sweep", "--apply", sys.executable, "-c", WORK)
    assert process.stdout is not None
    assert process.stdout.readline() == "working\n"
    assert nvml.read()[0]["locked"] == [1530, 1530]
    yield process
    process.kill()
    process.communicate()


@pytest.mark.parametrize("what", ["clock", "power"])
def test_an_exception_leaves_the_card_as_it_was(nvml, file, what):
    nvml.write(limit_mw=200_000)
    before = nvml.read()[0]
    controls = controls_of(what)
    with pytest.raises(ZeroDivisionError), restored(controls, file) as set_all:  # noqa: PT012
        set_all(150)
        assert nvml.read()[0] != before
        raise ZeroDivisionError
    assert {**nvml.read()[0], "calls": []} == before
    assert file.read_text() == ""


def test_without_the_privilege_nothing_is_set(nvml, file):
    nvml.write(fails={"nvmlDeviceSetGpuLockedClocks": nvml.NVML_ERROR_NO_PERMISSION})
    controls = controls_of("clock")
    with pytest.raises(ControlError, match="takes root"), restored(controls, file) as set_all:
        set_all(952)
    assert nvml.read()[0]["calls"] == []
    assert restore_leftovers(file) == 0


def test_only_one_sweep_sets_clocks_at_a_time(nvml, file):
    with restored(controls_of("clock"), file), pytest.raises(ControlError, match="another process"):
        restore_leftovers(file)


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_ends_the_sweep_and_restores(nvml, sweep, number, code):
    sweep.send_signal(number)
    sweep.communicate()
    assert sweep.returncode == code
    assert nvml.read()[0]["locked"] is None


@pytest.mark.slow
@pytest.mark.distributed
def test_after_a_kill_the_watchdog_restores(nvml, sweep, file):
    sweep.kill()
    sweep.communicate()  # until all that write to its outputs have ended, the watchdog included
    assert nvml.read()[0]["locked"] is None
    assert file.read_text() == ""


@pytest.mark.slow
@pytest.mark.distributed
def test_after_a_kill_of_everything_the_next_start_restores(nvml, sweep):
    listed = Path(f"/proc/{sweep.pid}/task/{sweep.pid}/children")
    if not listed.exists():
        pytest.skip("this kernel doesn't list a process's children")
    for pid in map(int, listed.read_text().split()):
        os.kill(pid, signal.SIGSTOP)  # none notices that another one dies
    for pid in [sweep.pid, *map(int, listed.read_text().split())]:
        os.kill(pid, signal.SIGKILL)
    sweep.communicate()
    assert nvml.read()[0]["locked"] == [1530, 1530]
    output, _ = thinwire("restore").communicate()
    assert output == "1 restored\n"
    assert nvml.read()[0]["locked"] is None

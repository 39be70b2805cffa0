"""`thinwire energy` in this process."""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path

import pytest

from thinwire.cluster import cluster_to_toml, load_cluster
from thinwire.energy.control import controls_of
from thinwire.energy.curve import Point

cli = importlib.import_module("thinwire.cli.main")

SPEND = "import pynvml; pynvml.write(energy_mj=pynvml.read()[0]['energy_mj'] + 100_000)"


@pytest.fixture
def thinwire(tmp_path, monkeypatch, capfd, nvml):
    """Run a verb on the fake card, in a folder of its own: code, output, errors."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("PYTHONPATH", str(Path(nvml.__file__).parent))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("thinwire.energy.rapl.POWERCAP", tmp_path / "no processor")

    def run(*arguments: str, verb: str = "energy") -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["thinwire", verb, *arguments])
        monkeypatch.setattr(sys, "path", list(sys.path))
        with pytest.raises(SystemExit) as ended:
            cli.main()
        out, err = capfd.readouterr()
        return int(ended.value.code or 0), out, err

    return run


def test_a_command_is_measured_and_its_exit_code_kept(thinwire, tmp_path):
    words = (sys.executable, "-c", f"{SPEND}; print('hi'); raise SystemExit(7)")
    code, out, err = thinwire("measure", "--json", "e.json", *words)
    assert (code, out) == (7, "hi\n")
    assert "100 J in" in err
    found = json.loads((tmp_path / "e.json").read_text())
    assert found["parts"] == {"gpu0 Fake V100": 100.0}


def test_a_machine_at_rest_below_the_sensors_resolution_is_not_0_joules(thinwire):
    code, out, _ = thinwire("measure", "--seconds", "0.1")
    assert code == 1
    assert out.startswith("not measurable here: ")
    assert "gpu0 Fake V100: " in out


def test_a_sweep_is_dry_unless_told_otherwise(thinwire, nvml):
    code, out, _ = thinwire("sweep", "--max-slowdown", "10%", "python", "-V")
    assert code == 0
    assert "nothing is set" in out
    assert "1530, 1335, 1140, 952, 757 MHz" in out
    assert "takes root" in out
    assert nvml.read()[0]["calls"] == []


@pytest.mark.slow
def test_a_sweep_prints_a_table_writes_it_and_says_how_to_hold_the_clock(thinwire, nvml):
    words = ("--settings", "2", "--csv", "c.csv", sys.executable, "-c", SPEND)
    code, out, err = thinwire("sweep", "--apply", *words)
    assert code == 0
    assert "at 757 MHz" in err
    assert "1530 MHz" in out
    assert nvml.read()[0]["locked"] is None
    code, again, _ = thinwire("choose", "c.csv", "--objective", "time")
    assert code == 0
    assert "Best: " in again


def test_a_command_that_fails_ends_the_sweep_and_restores(thinwire, nvml):
    code, _, err = thinwire("sweep", "--apply", sys.executable, "-c", "raise SystemExit(5)")
    assert code == 1
    assert "ended with 5: nothing is measured" in err
    assert nvml.read()[0]["locked"] is None


@pytest.mark.parametrize(
    ("arguments", "code", "named"),
    [
        (("sweep", "--max-slowdown", "0.1", "x"), 2, "write a percentage, such as 10%"),
        (("sweep", "--max-slowdown", "-1%", "x"), 2, "must be 0% or more"),
        (("sweep", "--objective", "enrgy", "x"), 2, "did you mean 'energy'"),
        (("sweep", "--what", "volts", "x"), 2, "'volts' can't be set: valid: clock, power"),
        (("sweep", "--csv", "no/where.csv", "x"), 2, "folder that exists"),
        (("sweep", "--what", "power", "--unlock", "x"), 2, "--unlock has no effect"),
        (("choose", "none.csv"), 2, "none.csv: cannot be read"),
        (("measure", "no-such-command"), 1, "cannot be started"),
        (("slack", "--work", "abacus"), 2, "no such measurement; there are: A40,"),
        (("slack", "--out", "c.toml"), 2, "needs exactly one measurement"),
        (("slack", "--work", "v100, resnet50 ", "--idle", "200 W", "--out", "c.toml"), 2, "idle ="),
    ],
)
def test_bad_input_is_named_and_nothing_is_set(thinwire, nvml, arguments, code, named):
    found, out, err = thinwire(*arguments)
    assert (found, out) == (code, "")
    assert named in err
    assert nvml.read()[0]["calls"] == []


@pytest.mark.slow
def test_a_locked_clock_is_swept_only_with_unlock(thinwire, nvml):
    nvml.write(locked=[1140, 1140])
    words = ("--apply", "--settings", "2", sys.executable, "-c", SPEND)
    code, _, err = thinwire("sweep", *words)
    assert (code, nvml.read()[0]["calls"]) == (3, [])
    assert "seems to be locked at 1140 MHz" in err
    assert thinwire("sweep", "--unlock", *words)[0] == 0
    assert nvml.read()[0]["locked"] is None


@pytest.mark.slow
def test_the_command_that_holds_a_limit_sets_only_the_swept_gpus(thinwire, nvml, monkeypatch):
    nvml.write_all([nvml.CARD, nvml.CARD | {"uuid": "GPU-1", "limit_mw": 100_000}])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    work = SPEND.replace("100_000", "pynvml.read()[0]['limit_mw']")
    words = ("--what", "power", "--settings", "2", sys.executable, "-c", work)
    code, out, _ = thinwire("sweep", "--apply", *words)
    assert code == 0
    assert out.endswith(" -i GPU-0\n")
    assert nvml.read()[1]["calls"] == []


def test_a_forbidden_gpu_is_named_and_the_other_is_measured(thinwire, nvml):
    forbidden = {"uuid": "GPU-1", "fails": {"nvmlDeviceGetHandleByIndex": 4}}
    nvml.write_all([nvml.CARD, nvml.CARD | forbidden])
    code, _, err = thinwire("measure", sys.executable, "-c", SPEND)
    assert code == 0
    assert "100 J in" in err
    assert "gpu1: nvmlDeviceGetHandleByIndex: Insufficient Permissions" in err


def test_a_card_that_may_not_be_set_is_exit_code_3(thinwire, nvml):
    nvml.write(fails={"nvmlDeviceSetGpuLockedClocks": nvml.NVML_ERROR_NO_PERMISSION})
    code, _, err = thinwire("sweep", "--apply", "x")
    assert code == 3
    assert "takes root" in err


@pytest.mark.slow
def test_the_slowed_cluster_can_be_used_like_any_other(thinwire, tmp_path):
    from thinwire.cluster import load_cluster

    words = ("slack", "gpu-straggler", "--work", "v100, resnet50 ", "--out", "slow.toml")
    code, out, _ = thinwire(*words)
    assert code == 0
    assert "100 W  15.4 %" in out
    nodes = load_cluster(str(tmp_path / "slow.toml")).nodes
    assert nodes[0].slowdown > 1
    assert nodes[-1].slowdown == 4


PLAN = ("--params", "1M", "--step-time", "0.2s", "--methods", "ssgd")


@pytest.mark.slow
def test_a_plan_gives_each_machine_its_power_limit(thinwire):
    two = load_cluster("gpu-straggler").select([0, 7])
    Path("two.toml").write_text(cluster_to_toml(two))
    words = ("two.toml", *PLAN, "--slack", "v100, resnet50")
    row = json.loads(thinwire(*words, "--json", verb="plan")[1])["slack"]["rows"][-1]
    assert list(row["settings"].values()) == [100, 250]
    assert row["saving"] > 0.05
    assert row["slowdown"] <= 0.01
    assert "250 W on straggler" in " ".join(thinwire(*words, verb="plan")[1].split())


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (("--slack", "H100"), "V100, resnet50"),
        (("--slack-idle", "30 W"), "no effect without --slack"),
        (("--slack", "V100, resnet50", "--slack-idle", "200 W"), "lowest power measured"),
    ],
)
def test_a_plan_refuses_slack_that_it_cannot_compute(thinwire, words, named):
    code, out, err = thinwire("gigabit", *PLAN, *words, verb="plan")
    assert (code, out) == (2, "")
    assert named in err


def serving(lines: str) -> tuple[str, ...]:
    """A command that writes these latencies, and takes fewer joules at a lower clock `mhz`."""
    code = (
        "import os, pynvml; card = pynvml.read()[0]; mhz = (card['locked'] or [1530])[-1]; "
        "pynvml.write(energy_mj=card['energy_mj'] + 100 * mhz); "
        f"open(os.environ['THINWIRE_LATENCY_FILE'], 'w').write({lines})"
    )
    return sys.executable, "-c", code


@pytest.mark.slow
def test_a_bound_on_the_latency_is_kept_by_99_of_100_requests(thinwire, nvml, monkeypatch):
    # A sweep distrusts a clock at which the command was slow, as it is now and then by chance.
    sweep = importlib.import_module("thinwire.energy.sweep")
    monkeypatch.setattr(sweep, "Point", lambda **measured: Point(**measured | {"time": 1.0}))
    # Only the 99th of the hundred decides: it takes 40 ms at 1,000 MHz.
    command = serving(r"'1 ms\r\n' * 98 + f'{40 / mhz}\n\n9.0\n'")
    bound = "--max-latency", "40ms"
    code, out, _ = thinwire(
        "sweep", "--apply", "--settings", "2", *bound, "--csv", "c.csv", *command
    )
    lowest = min(value for value in controls_of("clock", None)[0].values() if value >= 1000)
    assert code == 0
    assert f"Best: {lowest} MHz" in out
    assert nvml.read()[0]["locked"] is None
    assert f"Best: {lowest} MHz" in thinwire("choose", "c.csv", *bound)[1]
    assert "Best: 757 MHz" in thinwire("choose", "c.csv")[1]
    code, _, err = thinwire("choose", "c.csv", "--max-latency", "1 ms")
    assert code == 2
    assert "the fastest takes 26.1 ms" in err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lines", "code", "named"),
    [
        ("''", 1, "THINWIRE_LATENCY_FILE names"),
        ("'fast'", 1, "wrote 'fast'"),
        ("'0.5'", 2, "even at 1530 MHz"),
    ],
)
def test_latencies_that_cannot_serve_end_the_sweep_at_once(thinwire, nvml, lines, code, named):
    found, _, err = thinwire("sweep", "--apply", "--max-latency", "40ms", *serving(lines))
    assert found == code
    assert named in " ".join(err.split())
    assert "at 757 MHz" not in err
    assert nvml.read()[0]["locked"] is None


def test_a_bound_on_the_latency_needs_a_unit_and_a_column(thinwire):
    Path("c.csv").write_text("mhz,seconds,joules\n1000,2,3\n")
    assert "needs a column latency_seconds" in thinwire("choose", "c.csv", "--max-latency", "1s")[2]
    assert "--max-latency: " in thinwire("choose", "c.csv", "--max-latency", "50")[2]

"""The benchmark of `run` on real models: its clock, its quota, and its page."""

import importlib
import math
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

if sys.platform != "linux":
    pytest.skip("the benchmark runs on Linux", allow_module_level=True)

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks"))
benchmark = importlib.import_module("finetuning.real_models")
runs = importlib.import_module("finetuning._real_runs")
tables = importlib.import_module("finetuning._real_tables")
quota = importlib.import_module("common._quota")


def test_the_page_has_the_stored_runs():
    assert benchmark.PAGE.read_text("utf-8") == benchmark.page(), "run real_models.py"


def test_a_slow_start_counts_for_the_time_but_not_for_the_steady_speed():
    fast = [(100, 4)] + [(110 + step / 2, 6) for step in range(100)]
    slow = [(101, 4)] + [(110 + step / 2, 2) for step in range(100)]
    ranks = [{"batches": fast, "end": 161, "loss": 2.0}, {"batches": slow, "end": 162}]
    assert runs._figures(ranks) == {
        "seconds": 62,
        "samples": [604, 204],
        "speeds": [12, 4],
        "tenth_batch": 14,
        "loss": 2.0,
    }


def seconds_of_one_host(loss):
    by_steps = {100: (200, 2.0), 75: (150, 2.2), 50: (100, 2.6), 25: (50, 3.0)}
    alone = runs.Run("full", "alone", steps=100, batch=8, seed=1)

    def get(run):
        return dict(zip(("seconds", "loss"), by_steps[run.steps], strict=True))

    return benchmark.seconds_to(loss, alone, get)


def test_one_host_s_time_for_a_loss_lies_between_those_of_its_two_nearest_schedules():
    assert seconds_of_one_host(2.05) == pytest.approx(187.5)
    assert seconds_of_one_host(2.5) == pytest.approx(112.5)


def test_a_loss_outside_one_host_s_trainings_is_not_extrapolated():
    assert seconds_of_one_host(1.5) == 200
    assert math.isnan(seconds_of_one_host(3.1))


def test_a_sooner_end_at_a_higher_loss_is_no_gain():
    alone = {"seconds": 200, "seconds_alone": 200, "loss": 2.0}
    auto = {"seconds": 125, "seconds_alone": 100, "loss": 2.6}
    contest = tables.Contest("", [{"alone": alone, "auto": auto}])
    assert contest.speed_ups("auto") == [1.6]
    assert contest.at_equal_loss("auto") == [0.8]
    assert contest.above_ddp("auto") == [pytest.approx(30)]


def test_the_quota_stops_a_command_s_children_and_lets_them_go():
    def ever_has(status):
        until = time.monotonic() + 30
        while child.status() != status and time.monotonic() < until:
            time.sleep(0.001)
        return time.monotonic() < until

    with subprocess.Popen(
        ["sh", "-c", "sleep 60 & echo $!; wait"], stdout=subprocess.PIPE
    ) as shell:
        child = psutil.Process(int(shell.stdout.readline()))
        try:
            with quota.at_half_speed(shell.pid):
                assert ever_has(psutil.STATUS_STOPPED)
                assert ever_has(psutil.STATUS_SLEEPING)
            assert ever_has(psutil.STATUS_SLEEPING)
        finally:
            child.kill()

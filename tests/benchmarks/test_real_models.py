"""The benchmark of `run` on real models: its clock, its quota, and its page."""

import importlib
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

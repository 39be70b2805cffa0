"""`thinwire probe` on the command line."""

from __future__ import annotations

import dataclasses
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from thinwire.cluster import load_cluster
from thinwire.models import load_layer_times
from thinwire.planner.measure import probe as probes


@pytest.fixture(autouse=True)
def quickly(monkeypatch) -> None:
    """Short measurements."""
    whole = probes.probe

    def probe(request: probes.Request, files: probes.Files) -> int:
        return whole(dataclasses.replace(request, compute=0.05, kernels=0.05), files)

    monkeypatch.setattr(probes, "probe", probe)
    monkeypatch.setattr("thinwire.planner.measure.kernels._BLOCK", 1e-9)


@pytest.mark.slow
def test_a_machine_alone_is_measured_and_its_files_are_read_back(thinwire, tmp_path):
    words = ("-o", "mine.toml", "--model", "resnet20", "--batch", "1", "--threads", "1",
             "--json", "all.json")  # fmt: skip
    code, out, err = thinwire("probe", *words, "--name", "my desk")
    assert code == 0, out + err
    assert "probe: 1 of 1: resnet20" in err
    assert "written: mine.toml, mine.layers.toml" in out
    cluster = load_cluster(tmp_path / "mine.toml")
    assert (cluster.name, cluster.size) == ("my desk", 1)
    layers = load_layer_times(tmp_path / "mine.layers.toml")
    assert layers.nodes[0].name == cluster.nodes[0].name
    assert json.loads((tmp_path / "all.json").read_text())["computing"]["0"]["batch"] == 1
    code, out, err = thinwire("plan", "mine.toml", "--model", "resnet20", "--no-simulate")
    assert code == 0, err
    assert "measured with another model" not in " ".join(out.split())
    code, out, err = thinwire("plan", "mine.toml", "--model", "resnet50", "--no-simulate")
    assert code == 0, err
    assert "measured with another model, resnet20" in " ".join(out.split())


@pytest.mark.slow
def test_what_run_trains_is_measured_unless_told_otherwise(thinwire, tmp_path):
    code, out, err = thinwire("probe", "-o", "mine.toml", "--threads", "1")
    assert code == 0, out + err
    layers = load_layer_times(tmp_path / "mine.layers.toml")
    assert (layers.model, layers.batch) == ("model of digits", 8)


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--model", "resnet21"], "resnet20"),
        (["--model", "resnet20", "--task", "digits"], "--task has no effect with --model"),
        (["--task", "digit"], "digits"),
        (["-o", "absent/c.toml"], "-o absent/c.toml: must be a file in a folder that exists"),
        (["--json", "mine.toml"], "--json mine.toml: already exists"),
        (["-o", "mine.toml"], "--force"),
        (["--batch", "0"], "--batch"),
        (["--seconds", "0"], "--seconds"),
    ],
)
def test_bad_input_is_exit_code_2_and_nothing_is_written(thinwire, tmp_path, arguments, says):
    (tmp_path / "mine.toml").write_text("mine")
    code, _, err = thinwire("probe", *arguments)
    assert code == 2
    assert says in err
    assert [file.name for file in tmp_path.iterdir()] == ["mine.toml"]
    assert (tmp_path / "mine.toml").read_text() == "mine"


def test_processes_within_torchrun_are_refused(thinwire, monkeypatch):
    monkeypatch.setenv("RANK", "0")
    code, _, err = thinwire("probe", "--processes", "2")
    assert code == 2
    assert "--processes has no effect" in err


TINY = """
import torch
from thinwire.planner.measure import compute, kernels

compute.measure_kernels = compute.measure_operations = lambda *_: {}
kernels._MAX_REPEATS = 3

def make():
    return torch.nn.Linear(4, 4), torch.ones(4, 4)
"""
"""A model that also switches off the long microbenchmarks of the process that loads it."""


def begin(folder: Path, *more: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "thinwire", "probe", "--threads", "1", *more],
        cwd=folder,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


@pytest.mark.distributed
@pytest.mark.slow
def test_an_interrupted_probe_of_two_processes_leaves_what_it_measured(tmp_path):
    (tmp_path / "own_model.py").write_text(TINY)
    process = begin(tmp_path, "--processes", "2", "--model", "own_model:make", "--seconds", "20")
    assert process.stdout is not None
    seen = ""
    until = time.monotonic() + 200
    while "link 0-1" not in seen and process.poll() is None and time.monotonic() < until:
        seen += process.stdout.readline()
    process.send_signal(signal.SIGINT)
    seen += process.communicate(timeout=60)[0]
    assert process.returncode == 130, seen
    assert "what was measured until now is in cluster.toml" in seen
    assert load_cluster(tmp_path / "cluster.toml").size == 2
    assert "NOT COMPLETE" in (tmp_path / "cluster.toml").read_text()


ENDLESS = (
    TINY
    + """
import os, pathlib, time, torch

class Endless(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(64, 64)
        self.steps = 0

    def forward(self, x):
        self.steps += 1
        if self.steps > 8:
            pathlib.Path("stuck-" + os.environ.get("RANK", "0")).touch()
            time.sleep(600)
        return self.layer(x)

def make():
    return Endless(), torch.ones(64, 64)
"""
)
"""A model whose ninth step does not end."""


@pytest.mark.distributed
@pytest.mark.slow
@pytest.mark.parametrize(("processes", "number"), [(1, signal.SIGINT), (2, signal.SIGTERM)])
def test_an_interrupt_while_computing_keeps_the_steps_until_then(tmp_path, processes, number):
    (tmp_path / "own_model.py").write_text(ENDLESS)
    process = begin(tmp_path, "--processes", str(processes), "--model", "own_model:make")
    until = time.monotonic() + 200
    while len(list(tmp_path.glob("stuck-*"))) < processes:
        assert process.poll() is None, process.communicate()
        assert time.monotonic() < until
        threading.Event().wait(0.05)
    process.send_signal(number)
    seen = process.communicate(timeout=60)[0]  # until nobody holds its streams any more
    assert process.returncode == 130, seen
    assert "what was measured until now is in cluster.toml" in seen
    assert "Traceback" not in seen
    assert load_cluster(tmp_path / "cluster.toml").size == processes
    text = " ".join((tmp_path / "cluster.toml").read_text().split())
    assert "NOT COMPLETE" in text
    assert text.count("# not measured: select, scan") == processes
    assert text.count("# not measured: assumed egress") == processes
    layers = load_layer_times(tmp_path / "cluster.layers.toml")
    # Of eight, two have warmed the machine, and one had hooks.
    assert [node.count for node in layers.nodes] == [5] * processes

"""What people ran into before a training began: predictions that need tools, a box that slows."""

from __future__ import annotations

import dataclasses
import itertools
import subprocess
import sys
from pathlib import Path

import pytest

from thinwire._base.flat import Layer
from thinwire.cluster import Cluster, Link, Node
from thinwire.planner import Workload, make_workload, plan
from thinwire.planner.simulate import Scene, simulate
from thinwire.planner.timed import Load

NINE_HOURS = 9 * 3600
NUMEL = 95_000_000

PREDICT = """
import os, sys

def refuse(event, args):
    if event in ("subprocess.Popen", "os.exec", "os.posix_spawn", "os.system", "socket.connect"):
        raise RuntimeError(f"{event} {args}")

assert not os.environ.get("PATH")
if "--no-simulate" in sys.argv:  # torch starts ldconfig as it is loaded
    sys.addaudithook(refuse)
from thinwire.__main__ import main
sys.argv = ["thinwire", "plan", "--nodes", "4", "--link", "1gbit", *sys.argv[1:]]
try:
    code = main()
finally:
    print("torch" in sys.modules)
sys.exit(code)
"""


@pytest.mark.parametrize(
    "asked",
    [
        "--model resnet50 --no-simulate",
        pytest.param("--params 100K --step-time 1s --simulate", marks=pytest.mark.slow),
    ],
)
@pytest.mark.slow
def test_a_prediction_needs_no_trace_conversion_compiler_or_container(tmp_path: Path, asked: str):
    """astra-sim/astra-sim#114, #214, #275, #338: failed links and conversions on a clean machine.

    No program is found by name, and the closed forms start none and need no torch either.
    """
    env = {"PATH": "", "PYTHONPATH": ":".join(sys.path), "COLUMNS": "100", "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-c", PREDICT, *asked.split()]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, env=env, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "ddp" in done.stdout
    simulated = asked.endswith(" --simulate")
    assert ("\nsimulated" in done.stdout) == simulated
    assert done.stdout.splitlines()[-1] == str(simulated)  # whether torch was loaded
    assert not list(tmp_path.iterdir())


def two_boxes() -> tuple[Cluster, Workload]:
    """speechbrain/speechbrain#1096: 4 GPUs in one box take 9 hours for an epoch; with 2 more in a
    second box behind 625 Mbit/s it took 22.

    Neither the model nor the length of a step was told: with 95 million parameters, 1.16 s for a
    step of the first box explain both times.
    """
    nodes = tuple(
        Node(name=name, flops=10e12, memory_rate=600e9, egress=625e6 / 8, ingress=625e6 / 8,
             devices=devices, inner=Link(rate=10e9, latency=1e-5))
        for name, devices in (("four-gpus", 4), ("two-gpus", 2))
    )  # fmt: skip
    step, batch = 1.16, 32
    epoch = round(NINE_HOURS / step * batch)
    job = make_workload(params=NUMEL, batch=batch, step_time=step, samples_per_epoch=epoch)
    return Cluster(name="two boxes", nodes=nodes, default_latency=3e-4), job


def test_a_second_box_that_slows_training_down_is_warned_of_before_it_begins():
    cluster, job = two_boxes()
    found = plan(job, cluster)
    assert found["alone"].epoch_time == pytest.approx(NINE_HOURS, rel=0.01)
    assert found["ddp"].epoch_time == pytest.approx(22 * 3600, rel=0.05)
    warning = next(text for text in found.warnings if "slows plain DDP down" in text)
    assert warning.startswith("Adding the second machine")
    assert "instead of 9 h" in warning
    assert found.choice not in ("ddp", "ssgd")


def test_what_is_advised_in_place_of_that_is_no_slower_by_its_own_program_too():
    cluster, job = two_boxes()
    # Ten equal layers, the last one's gradient first.
    edges = [NUMEL * i // 10 for i in range(11)]
    layers = tuple(Layer(str(i), *edge) for i, edge in enumerate(itertools.pairwise(edges)))
    load = Load(layers=layers, order=tuple(range(9, -1, -1)), forward=(0.1,) * 10,
                backward=(0.1,) * 10)  # fmt: skip
    scene = Scene.of(job, cluster, load)
    alone, *dense = (simulate(scene, name).samples_per_second for name in ("alone", "ddp", "wfbp"))
    assert max(dense) < 0.5 * alone
    row = plan(dataclasses.replace(job, steps=100_000), cluster).chosen
    assert simulate(scene, row.method, row.settings).samples_per_second >= alone

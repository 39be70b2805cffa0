"""What a plan says about its own error."""

from __future__ import annotations

import dataclasses

import pytest

from thinwire._base.flat import Layer
from thinwire.cluster import Cluster, Node
from thinwire.planner import Workload
from thinwire.planner.exactness import how_exact
from thinwire.planner.refine import refine
from thinwire.planner.simulate import Scene
from thinwire.planner.timed import Load
from thinwire.units import format_time

NUMEL = 1_000_000
JOB = Workload(name="job", num_params=NUMEL, batch=8, step_times=(0.1,))
LOAD = Load(layers=(Layer("a", 0, NUMEL, (1000, 1000)),), order=(0,), forward=(1.0,),
            backward=(1.0,))  # fmt: skip


def scene_of(size: int, **node: object) -> Scene:
    plain = Node(name="n", flops=1e12, memory_rate=1e13, egress=1e9, ingress=1e9)
    nodes = tuple(dataclasses.replace(plain, name=f"n{i}", **node) for i in range(size))
    return Scene.of(JOB, Cluster(name="mine", nodes=nodes, default_latency=1e-4), LOAD)


@pytest.mark.parametrize(("rates", "known"), [({}, False), ({"momentum": 1e13}, True)])
def test_an_error_is_known_of_measured_clusters_only(rates: dict[str, float], known: bool):
    scene = scene_of(1, kernel_rates=rates)
    told = how_exact(refine(JOB, scene), scene)
    assert ("nobody knows the error" in told[0]) is not known
    assert "docs/fidelity.md" in told[0]


@pytest.mark.parametrize(("seconds", "short"), [(0.002, True), (0.1, False)])
def test_short_steps_are_less_certain(seconds: float, short: bool):
    job = dataclasses.replace(JOB, step_times=(seconds,))
    scene = Scene.of(job, scene_of(1).cluster, LOAD)
    told = how_exact(refine(job, scene), scene)
    assert any("a few milliseconds" in each for each in told) is short


def test_a_step_that_computes_is_as_far_off_as_its_machines():
    scene = scene_of(1)
    found = refine(JOB, scene)
    slower = format_time(1.25 * found.choice.simulated.step_time)
    assert f"would take {slower} with machines 1.25 times slower" in how_exact(found, scene)[1]


def test_rows_on_which_form_and_simulation_disagree_are_named():
    scene = scene_of(2)
    found = refine(JOB, scene)
    row = found["ddp"]
    assert row.candidate.closed_time is not None
    doubled = dataclasses.replace(row.candidate, closed_time=2 * row.simulated.step_time)
    odd = dataclasses.replace(found, rows=(dataclasses.replace(row, candidate=doubled),))
    assert "ddp (2.0×)" in how_exact(odd, scene)[-1]

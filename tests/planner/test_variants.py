"""Machines left out and batches by speed: simulated as candidates of their own, and advised."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from thinwire._base.flat import Layer
from thinwire.cluster import Cluster, Node, Site, load_cluster
from thinwire.models import describe
from thinwire.planner import Workload, make_workload
from thinwire.planner.chosen import Chosen
from thinwire.planner.refine import Refined, refine
from thinwire.planner.simulate import Scene
from thinwire.planner.timed import Load, load_of_table
from thinwire.planner.traced import traced_timelines
from thinwire.planner.variants import variants
from thinwire.run.settings import MethodSpec, assign, read_settings

NUMEL = 2_000_000
JOB = Workload(name="job", num_params=NUMEL, batch=32, step_times=(0.2,))
LOAD = Load(
    layers=(Layer("a", 0, NUMEL // 2, (1000, 1000)), Layer("b", NUMEL // 2, NUMEL, (1000, 1000))),
    order=(1, 0),
    forward=(0.5, 0.5),
    backward=(0.5, 0.5),
)


def cluster_of(*slowdowns: float, rate: float = 1.25e9) -> Cluster:
    """Machines on one switch, named by place."""
    nodes = tuple(
        Node(name=f"n{i}", flops=5e12, memory_rate=300e9, egress=rate, ingress=rate, slowdown=slow)
        for i, slow in enumerate(slowdowns)
    )
    return Cluster(name="test", nodes=nodes, default_latency=5e-5)


def ask(cluster: Cluster, target: str = "time") -> Refined:
    return refine(JOB, Scene.of(JOB, cluster, LOAD), target=target, budget=100.0)


@pytest.mark.slow
def test_seven_fast_machines_leave_the_eighth_out_and_dense_is_fine():
    cluster = cluster_of(*[1.0] * 7, 10.0)
    job = make_workload("resnet50", batch=32)
    scene = Scene.of(job, cluster, load_of_table(describe("resnet50", batch=32)))
    found = refine(job, scene, budget=200.0)
    assert found.verdict.startswith("Leave n7 out, then dense is fine")
    assert not found.choice.candidate.lossy
    best = max(row.simulated.samples_per_second for row in found.rows)
    assert found.choice.simulated.samples_per_second * 1.1 >= best


def test_a_hopeless_machine_is_left_out_rather_than_the_updates_changed():
    found = ask(cluster_of(1.0, 1.0, 1.0, 10.0))
    assert found.verdict.startswith("Leave n3 out, then dense is fine")
    assert found.caveats == ()


def test_machines_that_still_pay_get_batches_by_speed():
    found = ask(cluster_of(1.0, 1.0, 2.0, 2.0))
    variant = found.choice.candidate.variant
    assert variant is not None
    assert variant.split == "by_speed"
    assert found.verdict.startswith("Dense is fine with batches by speed")


def test_like_machines_are_asked_for_nothing_else():
    found = ask(cluster_of(1.0, 1.0, 1.0))
    assert all(row.candidate.variant is None for row in found.rows)


def test_fewer_machines_are_no_answer_to_fewest_bytes():
    found = ask(cluster_of(1.0, 1.0, 1.0, 10.0), "bytes")
    assert not any(r.candidate.variant and r.candidate.variant.gone for r in found.rows)


def test_thin_lines_and_other_sites_are_left_out_by_name():
    plain = cluster_of(1.0, 1.0, 1.0, 1.0)
    thin = dataclasses.replace(plain.nodes[3], egress=1e6)
    on_thin = dataclasses.replace(plain, nodes=(*plain.nodes[:3], thin))
    assert [each.text for each in variants(on_thin, [1.0] * 4)] == ["without n3"]
    nodes = tuple(
        dataclasses.replace(node, site=site)
        for node, site in zip(plain.nodes, ("east", "east", "west", "west"), strict=True)
    )
    sites = (Site(name="east"), Site(name="west"))
    apart = dataclasses.replace(plain, nodes=nodes, sites=sites)
    assert [each.text for each in variants(apart, [1.0] * 4)] == ["without west"]


def test_a_choice_without_a_machine_is_written_with_a_cluster_of_its_own(tmp_path: Path):
    cluster = cluster_of(10.0, 1.0, 1.0, 1.0)
    found = ask(cluster)
    chosen = Chosen(refined=found, cluster=cluster, named="all.toml", batch=8, model="",
                    path=tmp_path / "plan.toml")  # fmt: skip
    chosen.write()
    assert [node.name for node in load_cluster(tmp_path / "plan.cluster.toml").nodes] == [
        "n1", "n2", "n3",
    ]  # fmt: skip
    assert "plan.cluster.toml --processes 3" in chosen.command


def test_batches_by_speed_are_written_as_the_split_of_a_run(tmp_path: Path):
    cluster = cluster_of(1.0, 1.0, 2.0, 2.0)
    found = ask(cluster)
    path = tmp_path / "plan.toml"
    Chosen(refined=found, cluster=cluster, named="all.toml", batch=8, model="", path=path).write()
    spec = MethodSpec(name=found.choice.candidate.method)
    assert assign([spec], read_settings(path), {}, real=True)[0].train.split == "by_speed"


def test_the_picture_shows_the_machines_in_use():
    cluster = cluster_of(1.0, 1.0, 1.0, 10.0)
    found = ask(cluster)
    first = traced_timelines(found, Scene.of(JOB, cluster, LOAD))[0]
    assert first.nodes == ("n0", "n1", "n2")

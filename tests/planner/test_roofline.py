"""Where memory is what limits a step: models whose answers are known, in both halves of a plan."""

from __future__ import annotations

import dataclasses

import pytest

from thinwire.cluster import Cluster, Node, Trace, load_cluster
from thinwire.models import LayerRow, ModelTable, TensorRow, describe
from thinwire.planner import Workload, make_workload, plan, predict
from thinwire.planner.simulate import Scene, simulate
from thinwire.planner.timed import load_of_table
from thinwire.planner.workload import compute_times, memory_extra

NODE = Node(name="n", flops=5e12, memory_rate=300e9, egress=125e6, ingress=125e6)
ROWS, BATCH = 320_000_000, 256


def calm(name: str, size: int) -> Cluster:
    """The first machines of a preset, without jitter."""
    cluster = load_cluster(name).select(range(size))
    nodes = tuple(dataclasses.replace(node, jitter=0.0) for node in cluster.nodes)
    return dataclasses.replace(cluster, nodes=nodes, latency_jitter=0.0)


def recommender() -> tuple[Workload, ModelTable]:
    """An embedding of 320 million parameters, and one small layer that multiplies."""
    shapes = {"embedding": (ROWS // 64, 64), "out": (1024, 64)}
    tensors = tuple(
        TensorRow(name=name, layer=i, shape=shape, order=1 - i, ready_flops=2**17 * BATCH)
        for i, (name, shape) in enumerate(shapes.items())
    )
    layers = tuple(
        LayerRow(name=t.name, num_params=t.numel, forward_flops=2**17 * BATCH * t.layer,
                 backward_flops=2**18 * BATCH * t.layer, activation_bytes=0, order=t.order)
        for t in tensors
    )  # fmt: skip
    table = ModelTable(name="recommender", batch=BATCH, sample="", source="", layers=layers,
                       tensors=tensors)  # fmt: skip
    job = Workload(name=table.name, num_params=table.num_params, batch=BATCH,
                   flops=6.0 * table.macs, layers=table.at_batch(1).layers)  # fmt: skip
    return job, table


def test_a_huge_embedding_costs_its_gradient_and_its_update():
    job, table = recommender()
    cluster = calm("gigabit", 4)
    # Written once, then five passes of the optimizer's step; what the small layer does is nothing.
    expected = (1 + 5) * 4 * ROWS / 300e9
    assert predict(job, cluster)[0].step_time == pytest.approx(expected, rel=0.01)
    scene = Scene.of(job, cluster, load_of_table(table))
    assert simulate(scene, "alone").step_time == pytest.approx(expected, rel=0.01)
    own = scene.paces[0].backward[0]  # its gradient doesn't come before it is written
    assert own == pytest.approx(4 * ROWS / 300e9, rel=0.01)


def test_sparse_methods_beat_one_machine_on_a_huge_embedding():
    found = plan(recommender()[0], calm("gigabit", 8))
    assert found["gtopk"].speedup_alone > 1 > found["ddp"].speedup_alone


def test_alexnet_with_a_small_batch_is_limited_by_its_parameters():
    job, cluster = make_workload("alexnet", batch=4), calm("gigabit", 8)
    alone = predict(job, cluster)[0]
    table = describe("alexnet", batch=4)
    connected = sum(row.num_params for row in table.layers if row.name.startswith("classifier"))
    convolutions = sum(row.forward_flops for row in table.layers if row.name.startswith("features"))
    # Three passes over the connected layers and five over everything; the rest is arithmetic.
    expected = (12 * connected + 20 * table.num_params) / 300e9 + 3 * convolutions / 5e12
    assert alone.step_time == pytest.approx(expected, rel=0.05)
    assert plan(job, cluster).choice != "alone"


@pytest.mark.parametrize("model", ["resnet18", "resnet50", "resnet152", "bert-base", "vgg16"])
def test_models_that_are_all_arithmetic_take_their_operations(model: str):
    job = make_workload(model, batch=32)
    seconds = compute_times(job, Cluster(name="c", nodes=(NODE,), default_latency=1e-4))[0]
    assert 1.0 <= seconds * NODE.flops / (job.flops * job.batch) < 1.02


def test_small_layers_count_with_the_one_they_are_fused_with():
    def row(flops: int, kept: int) -> LayerRow:
        return LayerRow(name="", num_params=0, forward_flops=flops, backward_flops=2 * flops,
                        activation_bytes=kept, order=None)  # fmt: skip

    calm_one = [row(5_000_000_000, 100_000_000), row(0, 100_000_000)]
    assert memory_extra(calm_one, 1, NODE) == [(0.0, 0.0)] * 2
    # Two thirds of a second each way where arithmetic takes half of one, and one.
    busy = [row(2_500_000_000_000, 100_000_000_000), row(0, 100_000_000_000)]
    assert memory_extra(busy, 1, NODE) == [(pytest.approx(1 / 6), 0.0), (0.0, 0.0)]


def test_devices_share_the_samples_and_not_the_parameters():
    job, _ = recommender()
    one, four = (dataclasses.replace(NODE, devices=n) for n in (1, 4))
    a, b = (
        compute_times(job, Cluster(name="c", nodes=(n,), default_latency=0)) for n in (one, four)
    )
    assert a[0] == pytest.approx(b[0], rel=0.01)


@pytest.mark.parametrize(
    ("model", "batch"),
    [("alexnet", 4), ("resnet50", 32), ("bert-base", 8), ("mobilenet-v2", 32), ("vgg16-cifar", 1)],
)
def test_closed_form_and_simulation_agree(model: str, batch: int):
    job = make_workload(model, batch=batch)
    cluster = calm("gigabit", 4)
    odd = dataclasses.replace(cluster.nodes[3], slowdown=1.5, devices=2,
                              speed=Trace(times=(0.0,), values=(0.8,)))  # fmt: skip
    cluster = dataclasses.replace(cluster, nodes=(*cluster.nodes[:3], odd))
    scene = Scene.of(job, cluster, load_of_table(describe(model, batch=batch)))
    assert scene.seconds == pytest.approx(compute_times(job, cluster))
    forms = {form.method: form for form in predict(job, cluster)}
    assert simulate(scene, "alone").step_time == pytest.approx(forms["alone"].step_time, rel=0.15)
    assert simulate(scene, "ddp").step_time == pytest.approx(forms["ddp"].bsp_step_time, rel=0.15)

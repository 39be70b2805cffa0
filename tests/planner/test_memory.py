"""Predicted memory against the simulated accelerator's peak, and what a plan makes of it."""

import gc
import re
from dataclasses import replace

import pytest
import torch
from class_defaults import pinned
from simulated_accelerator import simulate_accelerator
from torch import nn

import thinwire as tw
from thinwire.cluster import cluster_from_toml, cluster_to_toml
from thinwire.models import describe
from thinwire.models._pretrained import with_lora
from thinwire.planner import Workload, make_workload, plan
from thinwire.planner.explain import _memory
from thinwire.planner.memory import peak_memory
from thinwire.tasks.decoder import Decoder, Shape
from thinwire.testing.processes import run_processes

CASES = [
    ("decoder", 1, "adamw", "alone", {}),
    ("decoder", 32, "adamw", "alone", {}),
    ("decoder", 8, "adamw", "ssgd", {}),
    ("decoder", 1, "adamw", "diloco", {"every": 2}),
    ("decoder", 1, "adamw", "topk", {"density": 0.01}),
    ("decoder", 4, "adamw", "streaming", {"every": 2, "fragments": 2}),
    ("lora", 8, "adamw", "sparseloco", {"every": 2}),
    ("cnn", 32, "sgd", "ddp", {}),
    ("cnn", 1, "sgd", "localsgd", {"every": 2}),
]


def build(kind, batch):
    if kind == "cnn":
        blocks = [
            (nn.Conv2d(32, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU()) for _ in range(6)
        ]
        model = nn.Sequential(*sum(blocks, ()), nn.Flatten(), nn.Linear(32 * 64, 10))
        return model, torch.randn(batch, 32, 8, 8)
    model = Decoder(Shape(vocabulary=500, width=96, depth=2, heads=2, positions=16))
    return with_lora(model, 8 * (kind == "lora")), torch.randint(500, (batch, 16))


def peak(accelerator, kind, batch, optimizer, method, settings):
    gc.collect()
    accelerator.restart()
    idle = accelerator.allocated
    model, x = (each.to(accelerator.device) for each in build(kind, batch))
    trained = [p for p in model.parameters() if p.requires_grad]
    sgd = optimizer == "sgd"
    optimizer = torch.optim.SGD(trained, momentum=0.9) if sgd else torch.optim.AdamW(trained)
    if method != "alone":
        tw.distribute(model, optimizer, method=method, **pinned(method, settings))
    for _ in range(2):
        optimizer.zero_grad()
        scores = model(x).flatten(0, -2)
        nn.functional.cross_entropy(scores, scores.argmin(1)).backward()
        optimizer.step()
    tw.finish()
    return accelerator.peak - idle


def peaks(rank, size):
    torch.manual_seed(rank)
    return [peak(simulate_accelerator(), *case) for case in CASES]


@pytest.mark.slow
@pytest.mark.distributed
def test_memory_is_predicted_within_15_percent_of_the_peak():
    measured, other = run_processes(peaks, 2, deadline=300)
    assert isinstance(other, list), other
    errors = {}
    for (kind, batch, optimizer, method, _), peak in zip(CASES, measured, strict=True):
        model, x = build(kind, 1)
        table = describe(model, batch=1, inputs=x)
        job = Workload(name=kind, num_params=table.num_params, batch=batch, flops=1.0, table=table,
                       optimizer=optimizer)  # fmt: skip
        errors[kind, batch, method] = round(peak_memory(job, method).device / peak - 1, 3)
    print(errors)
    assert max(map(abs, errors.values())) <= 0.15, errors


def gpus(*nodes):
    rows = ", ".join(f'{{name = "n{i}", link = "50mbit", {node}}}' for i, node in enumerate(nodes))
    return cluster_from_toml(f'schema = 1\nname = "gpus"\nlatency = "1 ms"\nnodes = [{rows}]')


@pytest.mark.parametrize("model", ["llama3.1-8b", "qwen3-1.7b", "gpt2"])
def test_what_does_not_fit_is_not_advised_and_what_the_headline_offers_fits(model):
    cluster = gpus('gpu = "rtx3090"', 'gpu = "rtx3060"')
    found = tw.plan(cluster, model=model)
    assert found.best is None
    assert not any(row["fits"] for row in found.rows)
    offer = dict(re.findall(r"--(\w+) (\S+)", found.verdict))
    assert tw.plan(cluster, **{"model": model, **offer, "batch": int(offer["batch"])}).best


def test_a_fast_machine_that_is_too_small_is_left_out():
    cluster = gpus('gpu = "h100", memory = "2 GB"', 'gpu = "t4"', 'gpu = "t4"')
    found = plan(make_workload("gpt2", batch=4), cluster)
    assert found.fastest == "n1"
    assert found.chosen.nodes in ((1,), (1, 2))
    assert "does not fit on n0" in found.verdict


def test_outer_state_counts_where_it_is_kept():
    job = make_workload(params=10**8, step_time=20.0)  # 2 GB, and 0.6 GB of outer state

    def has_outer_state(node):
        cluster = gpus(*[f'{node}, memory = "2.1 GB"'] * 2)
        assert cluster_from_toml(cluster_to_toml(cluster)) == cluster
        return any(row.method == "continuous" for row in plan(job, cluster).predictions)

    assert has_outer_state('gpu = "t4"')
    assert not has_outer_state('gpu = "t4", host_memory = "500 MB"')
    assert not has_outer_state('gpu = "m4"')


def test_16_bits_halve_the_frozen_weights():
    job = replace(make_workload("llama3.1-8b+lora16"), precision="bf16")
    assert peak_memory(job).weights == 2 * 8_030_261_248 + 4 * 41_943_040


def test_an_evaluation_inside_a_round_holds_the_mean_in_the_place_of_the_activations():
    job = replace(make_workload(params=10**8, step_time=20.0), optimizer="sgd")
    local, exact = peak_memory(job, "narrow localsgd"), peak_memory(job, "ssgd")
    assert (local.evaluation, exact.evaluation) == (4e8, 0)
    assert local.device - exact.device == 4e8 - exact.activations > 0
    assert "holds the ranks' mean too, and takes 400 MB" in str(local)


def test_the_buckets_of_a_trainer_are_counted_and_named_where_they_do_not_fit():
    job = make_workload(params=10**8, step_time=20.0)  # 2 GB in a loop of one's own
    assert [peak_memory(job, m).buckets for m in ("alone", "localsgd", "ssgd")] == [0, 0, 4e8]
    for memory, tight in ("2.2 GB", True), ("8 GB", False):
        cluster = gpus(*[f'gpu = "t4", memory = "{memory}"'] * 2)
        advice = plan(job, cluster)
        text = _memory(advice, replace(advice.chosen, method="ddp", settings={}), cluster)
        assert "buckets add 400 MB" in text
        assert "buckets" not in _memory(advice, advice.chosen, cluster)  # local steps free them
        assert ("too much for n0, n1" in " ".join(text.split())) == tight

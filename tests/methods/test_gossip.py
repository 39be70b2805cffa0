"""The gossip methods and FedAvg: their update rules, their equalities, and workers that die."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch

from thinwire.cluster import load_cluster
from thinwire.errors import InputError, WorkerFailedError
from thinwire.gossip.graphs import matrices_of, push_matrix
from thinwire.gossip.mixing import mix
from thinwire.gossip.steps import random_mask
from thinwire.methods import (
    ADPSGD,
    DCDPSGD,
    DPSGD,
    SAPS,
    SGP,
    SSGD,
    ChocoSGD,
    FedAvg,
    LocalSGD,
    build_method,
)
from thinwire.testing.toys import Moons, Quadratic
from thinwire.wire.virtual import World
from thinwire.worker.batches import SampleStream

CITIES = load_cluster("cities14")


def models(size: int, numel: int = 20) -> torch.Tensor:
    return torch.randn(size, numel, generator=torch.Generator().manual_seed(0))


def mixed(method, size, steps, **world):
    return mix(method.worker, World(CITIES.select(range(size)), **world), models(size), steps)


@pytest.mark.parametrize(
    ("method", "same"),
    [
        (SGP(topology="complete"), SSGD()),
        (ChocoSGD(topology="complete", density=1, consensus=1), SSGD()),
        (DCDPSGD(density=1), DPSGD()),
        (FedAvg(every=3), LocalSGD(every=3)),
    ],
)
def test_limiting_cases_are_the_simpler_methods_also_with_uneven_batches(run_method, method, same):
    found, expected = (run_method(each, 4, shares=(2, 3, 4, 7)).params for each in (method, same))
    torch.testing.assert_close(found, expected)


def test_saps_of_two_with_the_whole_model_is_dpsgd(run_method):
    torch.testing.assert_close(run_method(SAPS(density=1), 2).params, run_method(DPSGD(), 2).params)


def top(x: torch.Tensor) -> torch.Tensor:
    index = x.abs().topk(x.shape[1] // 4).indices
    return torch.zeros_like(x).scatter(1, index, x.gather(1, index))


@pytest.mark.parametrize("name", ["dpsgd", "dcdpsgd", "choco", "sgp"])
def test_training_follows_the_papers_matrix_form(run_method, name):
    task, size = Moons(), 4
    model, stream, data = task.model(), SampleStream(task.num_train, 0), task.train_data()

    def step(t, x):
        rows = []
        for rank in range(size):
            torch.nn.utils.vector_to_parameters(x[rank], model.parameters())
            loss = task.loss(model, *(each[stream.batch(t, rank, (4,) * size)] for each in data))
            rows.append(
                torch.cat([g.flatten() for g in torch.autograd.grad(loss, [*model.parameters()])])
            )
        return 0.1 * torch.stack(rows)

    mixing = torch.tensor(matrices_of("star", size)[0]).float()
    push = torch.tensor(matrices_of("star", size, push_matrix)[0]).float()
    x = public = torch.stack(run_method(SSGD(), size, steps=0).params)
    weights = torch.ones(size, 1)
    for t in range(5):
        if name == "dpsgd":
            x = mixing @ x - step(t, x)
        elif name == "dcdpsgd":
            x = x + top(mixing @ x - step(t, x) - x)
        elif name == "choco":
            x = x - step(t, x)
            public = public + top(x - public)
            x = x + 0.5 * (mixing @ public - public)
        else:
            x, weights = push @ (x - step(t, x / weights)), push @ weights
    more = {"density": 0.25, "consensus": 0.5} if name == "choco" else {}
    found = run_method(build_method(name, {"topology": "star", **more}), size, steps=5, momentum=0)
    torch.testing.assert_close(found.params[0], x.mean(dim=0))


@pytest.mark.parametrize("method", [SGP(), DPSGD(topology="one-peer-exponential")])
def test_one_peer_exponential_averages_exactly_in_log2_p_steps(method):
    mean = models(8).mean(dim=0)
    for end in mixed(method, 8, 4):
        assert not torch.allclose(end.models_TP[2], mean, atol=0.1)
        torch.testing.assert_close(end.models_TP[3], mean)


def test_push_sum_weights_add_up_to_p_and_undo_the_bias_of_a_star():
    ends = mixed(SGP(topology="star"), 5, 25)
    weights = [float(end.worker.state.weight) for end in ends]
    assert sum(weights) == pytest.approx(5, abs=1e-12)
    assert weights[0] > 2 * weights[1]
    torch.testing.assert_close(ends[1].models_TP[-1], models(5).mean(dim=0))


def test_adpsgd_keeps_the_sum_and_reaches_consensus():
    for end in mix(
        ADPSGD().worker, World(load_cluster("gigabit").select(range(5))), models(5), 100
    ):
        torch.testing.assert_close(end.worker.params, models(5).mean(dim=0))
        torch.testing.assert_close(end.models_TP[-1], end.worker.params, atol=1e-3, rtol=0)


def test_adpsgd_by_speed_is_not_held_up_by_a_slow_machine(run_method):
    speeds = (1.0, 0.1, 1.0, 1.0)
    waits, free = (
        run_method(m, 4, speeds=speeds, steps=16) for m in (DPSGD(), ADPSGD(pace="speed"))
    )
    assert free.world.elapsed < waits.world.elapsed / 5


def test_sparse_uploads_are_unbiased():
    start = torch.tensor([0.0, 1, 2])[:, None].repeat(1, 1000)
    ends = mix(FedAvg(density=0.1).worker, World(CITIES.select(range(3))), start, 1)
    assert float(ends[0].worker.params.mean()) == pytest.approx(1)
    assert ends[1].worker.comm.meter.sent == 24 + 4 * 100


def test_half_of_the_clients_with_sparse_uploads_learn_and_end_equal(run_method):
    method = FedAvg(every=4, fraction=0.5, density=0.5)
    found = run_method(method, 4, task=Quadratic(), steps=80, momentum=0)
    assert found.evals[-1]["loss"] < found.evals[0]["loss"] / 20
    assert all(torch.equal(each, found.params[0]) for each in found.params)


def test_every_entry_is_in_a_mask_equally_often():
    masks = torch.cat([random_mask(torch.zeros(10), 7, seed) for seed in range(1000)])
    np.testing.assert_allclose(masks.bincount(), 700, rtol=0.06)


def test_saps_measures_unknown_links_whatever_the_machines_speeds_and_leaves_the_slow_ones():
    cities = CITIES.select(
        [0, 4, 5, 6, 7, 13]
    )  # from the first to the last two: 0.2 and 0.1 Mbit/s
    cluster = replace(cities, nodes=(replace(cities.nodes[0], slowdown=500), *cities.nodes[1:]))

    def unknowing(w):
        w.replica.plan = replace(w.plan, rates=None)
        SAPS(density=1, measure=2).worker(w)

    state = mix(unknowing, World(cluster), models(6, 1000), 60)[0].worker.state
    expected = [4024 / (0.02 + 4024 / cluster.rate(0, peer)) for peer in range(1, 6)]
    np.testing.assert_allclose(state.rates[0, 1:4], expected[:3], rtol=1e-6)
    # On the slow links the row and the table of rates (72 and 312 bytes) may still be in the way.
    np.testing.assert_allclose(state.rates[0, 4:], expected[3:], rtol=(72 + 312) / (2 * 4024))
    assert state.met[0, 4:].max() < 20


def test_the_last_average_avoids_the_slowest_links():
    ours, plain = World(CITIES), World(CITIES)
    ends = mix(SAPS().worker, ours, models(14, 20_000), 1)
    mix(LocalSGD().worker, plain, models(14, 20_000), 1)
    torch.testing.assert_close(ends[3].worker.params, models(14, 20_000).mean(dim=0))
    assert ours.elapsed < plain.elapsed / 5


@pytest.mark.parametrize(
    ("name", "settings", "said"),
    [
        ("saps", {"threshold": "fast"}, "threshold"),
        ("saps", {"threshold": 1.45}, "Mbit/s"),
        ("saps", {"window": 0}, "at least 1"),
        ("saps", {"peers": "random", "measure": 5}, "no effect"),
        ("choco", {"topology": "exponential"}, "valid: ring"),
        ("choco", {"consensus": 0}, "above 0"),
        ("fedavg", {"fraction": 2}, "at most 1"),
    ],
)
def test_bad_settings_are_refused(name, settings, said):
    with pytest.raises(InputError, match=said):
        build_method(name, settings)


def test_a_threshold_without_rates_says_how_to_get_them(run_method):
    with pytest.raises((InputError, WorkerFailedError), match="measure=20"):
        run_method(SAPS(threshold="1Mbit/s"), 2)

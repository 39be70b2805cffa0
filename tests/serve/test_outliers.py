"""An update far outside the others is dropped and named; honest large ones are not."""

from __future__ import annotations

import itertools
import math
import random

import pytest
import torch

from thinwire.errors import NonFiniteError
from thinwire.run.serve.outliers import MAX_DROPS, Update, UsualSize, gradient_norm, norm
from thinwire.run.serve.protocol import Commit
from thinwire.testing.toys import Moons

METHODS = ["asgd", "ssp", "dcasgd", "backup", "easgd:every=2", "adsp", "ashl", "diloco:every=4"]
METHODS += ["localsgd:every=4:pace=equal", "localsgd:every=4:up=topk", "auto:every=4:up=int8"]


def dropped(usual, updates, workers=(0,)):
    """The places of the dropped ones among (worker, update) pairs."""
    found = []
    for place, (worker, update) in enumerate(updates):
        if usual.check(worker, update, workers):
            found.append(place)
        else:
            usual.record(worker, update)
    return found


def gradients(*sizes, worker=0):
    return [(worker, Update(size)) for size in sizes]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_norms_do_not_overflow(dtype):
    largest = torch.finfo(dtype).max / 4
    (param := torch.zeros(9, dtype=dtype)).grad = torch.full((9,), largest, dtype=dtype)
    expected = pytest.approx(3 * largest, rel=torch.finfo(dtype).eps)
    assert (norm(param.grad), gradient_norm([param])) == (expected, expected)
    param.grad[0] = math.inf
    assert math.isnan(norm(param.grad))


def test_rare_hard_samples_of_a_converged_model_pass():
    sizes = [5.0, *([1e-7] * 999 + [30.0]) * 3]
    assert dropped(UsualSize("gradient", 1.0, 100), gradients(*sizes)) == []


def test_warm_up_restarts_spikes_and_unlike_steps_pass():
    draw, updates = random.Random(0), []
    rates = [0.0, 1e-9, *[1e-3] * 50, *[1e-8] * 2000, *[1e-3] * 50]
    for lr, (worker, steps) in zip(rates, itertools.cycle([(0, 1), (1, 2000)])):
        size = 1000 * lr * steps * draw.choice([1, 1, 1, 50] if updates[9:] else [1])
        updates.append((worker, Update(size, steps, lr)))
    assert dropped(UsualSize("change of weights", 30.0, 10**6), updates, (0, 1)) == []


def test_a_new_size_counts_once_most_workers_repeat_it():
    usual, both = UsualSize("gradient", 1.0, 100), (0, 1)
    assert dropped(usual, gradients(5) + gradients(*[5e3] * 30), both) == list(range(1, 31))
    assert not usual.check(0, Update(5e3), both).final  # the slow worker has not been heard
    assert dropped(usual, gradients(5e3, worker=1) + gradients(5e3, 6e3), both) == [0]
    assert dropped(usual, gradients(5e3, worker=1), both) == []


@pytest.mark.parametrize(("size", "count"), [(1e7, 2), (1e25, 9)])
def test_a_lone_worker_confirms_large_gradients_but_not_absurd_ones(size, count):
    assert dropped(UsualSize("gradient", 1.0, 100), gradients(*[size] * 9)) == list(range(count))


@pytest.mark.parametrize(("workers", "glitch"), [(1, 1), (2, 1), (1, 10), (2, 10)])
@pytest.mark.parametrize("method", METHODS)
def test_one_huge_gradient_does_not_reach_the_model(lab, monkeypatch, method, workers, glitch):
    calls = itertools.count(1)

    def loss(self, model, x, y):
        """Its gradient is bounded everywhere, so a spoilt worker meets no NaN and stays."""
        ordinary = sum((p - 1).abs().sum() for p in model.parameters()) / 10
        return ordinary * (1e12 if torch.is_grad_enabled() and next(calls) == glitch else 1)

    monkeypatch.setattr(Moons, "loss", loss)
    train = {"lr": 0.05, "epochs": 2, "momentum": 0.9}
    server = lab.server(method, train, wait_for=workers)
    lab.train(server, *[lab.client() for _ in range(workers)])
    assert max(x.abs().max() for x in torch.load(lab.folder / "run/model.pt").values()) < 5
    told = [line for line in lab.lines if "dropped an update of worker" in line]
    assert len(told) == server.status().dropped
    assert len(told) == 1 or (workers == 2 and not told)  # the other may end the run before it


def test_the_usual_size_outlives_a_restart_and_a_dropped_commit_is_not_resent(lab):
    server, worker = lab.server(), lab.link()
    start = worker.fetch()[1][1]
    lab.push(worker, 0.1)
    server.save()
    assert lab.push(worker, 100.0) is None  # as a first commit it would pass
    lab.push(worker, 0.1)
    server.close()
    server = lab.server()
    assert lab.push(worker, 100.0) is None
    lab.wait_for_line("worker 0 (w): its gradient has size 1.88e+03, where others had at most 1.88")
    torch.testing.assert_close(worker.fetch()[1][1], start - 0.2)
    assert (server.status().commits, server.status().lost) == (2, 0)


def test_a_worker_that_always_sends_too_much_is_sent_away_and_holds_up_nobody(lab):
    server = lab.server("ssp:bound=0")
    bad, good = lab.link("bad"), lab.link("good")
    start = good.fetch()[1][1]
    for count in range(1, MAX_DROPS):
        waiting = lab.start(lambda: lab.push(good))
        with server.shard.lock:
            assert server.shard.lock.wait_for(lambda n=count: server.shard.commits == n, 120)
        assert lab.push(bad, 1000.0) is None
        waiting.result(120)
    with pytest.raises(NonFiniteError, match="sent this worker away"):
        lab.push(bad, 1000.0)
    torch.testing.assert_close(lab.push(good)[1][1], start - MAX_DROPS)


def test_huge_buffers_are_dropped(lab, monkeypatch):
    monkeypatch.setattr(Moons, "model", lambda _: torch.nn.BatchNorm1d(2))
    server, zeros = lab.server(), torch.zeros(4)
    monkeypatch.setattr(lab, "tensors", lambda: (zeros, zeros))
    worker = lab.link()
    for value, taken in ((1e20, False), (4000.0, True), (1e9, False), (5000.0, True)):
        assert bool(worker.commit(Commit(0, 1), (torch.full((4,), value), zeros))) == taken
    assert server.shard.model()[0].tolist() == [5000.0] * 4
    lab.wait_for_line("its change of buffers has size 2e+20")


def test_after_a_gradual_divergence_the_state_from_before_it_resumes(lab):
    server, worker = lab.server(train={"epochs": 99}), lab.link()
    for _ in range(5):
        good = lab.push(worker)[1][1].clone()
    server.save()

    def diverge():
        for power in itertools.count(1):
            lab.push(worker, 20.0 ** min(power, 20))
            server.save()

    with pytest.raises(NonFiniteError, match="far outside"):
        diverge()
    assert server.status().saved > 5
    with pytest.raises(NonFiniteError, match=r"exploding.*continue from commit 5"):
        lab.train(server)
    server.close()
    assert not (lab.folder / "run/model.pt").exists()
    assert torch.equal(lab.server(train={"lr": 0.1}).shard.model()[1], good)


def test_the_second_state_goes_when_the_updates_have_settled(lab):
    server, worker = lab.server(train={"epochs": 99}), lab.link()
    for values, kept in (([1.0, 50.0], True), ([50.0] * 21, False)):
        for value in values:
            lab.push(worker, value)
        server.save()
        assert (lab.folder / "run/good.pt").exists() == kept

"""Under `continuous`, a script's files and decisions have the weights that it means."""

from __future__ import annotations

import copy
import time

import pytest
import torch
import torch.distributed as dist
from framework_hosts import gathered, said, vector
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.loop.shared import _mean, _model
from thinwire.methods.continuous import _round_tasks
from thinwire.wire import _deadlock

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]


def network(seed=0):
    """Large enough for its mean to travel in 4 bits."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(128, 160), nn.Tanh(), nn.Linear(160, 1))


class Script:
    def __init__(self, method="continuous", path="hook", **settings):
        self.net, self.steps = network(), 0
        self.optimizer = torch.optim.SGD(self.net.parameters(), lr=0.003)
        self.data = torch.Generator().manual_seed(tw.rank())
        self.before_step = lambda: None
        settings |= {"pace": "equal"} if method == "continuous" else {}
        if path == "hook":
            self.model = DistributedDataParallel(self.net)
            self.hook = tw.ddp_hook(self.model, method=method, deadline=60, **settings)
        else:
            self.model, _ = tw.distribute(self.net, self.optimizer, method=method, **settings)

    def train(self, steps, after=lambda: None):
        for _ in range(steps):
            x = torch.randn(8, 128, generator=self.data)
            self.optimizer.zero_grad()
            (self.model(x)[:, 0] - x[:, 0]).square().mean().backward()
            self.before_step()
            self.optimizer.step()
            self.steps += 1
            after()
        return self

    def score(self):
        with torch.no_grad():
            return self.net(torch.ones(1, 128)).item()


def apart(first, second):
    """About 1.4 for two unrelated models, and under 0.03 after a test's steps."""
    first, second = torch.tensor(vector(first)), torch.tensor(vector(second))
    return float(torch.dist(first, second) / second.norm())


def counted(monkeypatch, owner, name):
    calls, plain = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *a, **k: calls.append(None) or plain(*a, **k))
    return calls


@pytest.mark.parametrize("seeds", [(1, 1), (1, None), (None, 1), (1, 2)])
@pytest.mark.parametrize("steps", [1, 2, 6])
def test_a_file_soon_after_a_load_and_the_last_model_have_the_loaded_weights(seeds, steps):
    script, loaded = Script().train(12), network(1)
    with said() as messages:
        if (seed := seeds[tw.rank()]) is not None:
            script.net.load_state_dict(network(seed).state_dict())
        script.train(steps)
        dist.barrier()
        torch.save(script.net.state_dict(), "model.pt")
        script.train(4)
        tw.finish()
    assert apart(torch.load("model.pt"), loaded) < 0.03
    assert apart(script.net, loaded) < 0.03
    assert gathered(vector(script.net)) == [vector(script.net)] * 2
    told = [text for text in messages() if "not loaded the same" in text]
    assert len(told) == (seeds != (1, 1) and not tw.rank())


def test_weights_that_are_loaded_where_layers_are_unfrozen_stay():
    script, loaded = Script(), network(1)
    tw.finish()
    script.net[0].requires_grad_(False)
    script.model, _ = tw.distribute(script.net, script.optimizer, method="continuous", pace="equal")
    script.train(8)
    script.net.load_state_dict(loaded.state_dict())
    script.net[0].requires_grad_(True)
    distances = []
    script.train(12, lambda: distances.append(apart(script.net[2], loaded[2])))
    tw.finish()
    assert max(*distances, apart(script.net[2], loaded[2])) < 0.15


def test_a_moving_average_that_is_swapped_in_and_out_costs_no_jump(monkeypatch):
    jumps = counted(monkeypatch, _round_tasks, "agree_on_jump")
    script, average = Script(), network(1)
    first = copy.deepcopy(script.net)
    for _ in range(3):
        script.train(9)
        trained = copy.deepcopy(script.net.state_dict())
        script.net.load_state_dict(average.state_dict())
        dist.barrier()
        script.net.eval()
        assert script.score() == average(torch.ones(1, 128)).item()
        script.net.train().load_state_dict(trained)
    script.train(3)
    tw.finish()
    assert 0 < apart(script.net, first) < 0.05
    assert jumps == []


@pytest.mark.parametrize(
    "way", ["masked gradients", "own masked gradients", "masked after each step", "at the end"]
)
def test_pruned_weights_are_zero_in_a_file_and_at_the_end(way):
    script = Script().train(10)
    weight = script.net[0].weight
    # Each rank's own mask is cut at its own weights, or as good as.
    own = 0.001 * tw.rank() * (way != "masked gradients")
    mask = network()[0].weight.abs() > 0.07 + own

    def prune():
        weight.data.mul_(mask)

    with said():
        prune()
        if way.endswith("masked gradients"):
            script.before_step = lambda: weight.grad.mul_(mask)
            script.train(12)
        elif way == "masked after each step":
            script.train(12, prune)
        if not tw.rank():
            torch.save(script.net.state_dict(), "model.pt")
        tw.finish()
    zeros = gathered(~mask)[0]
    assert torch.equal(weight == 0, zeros)
    assert tw.rank() or torch.equal(torch.load("model.pt")["0.weight"] == 0, zeros)


@pytest.mark.parametrize("gaps", [(10, 10, 3, 10), (3, 3, 3, 1, 3, 2, 2)], ids=["rare", "frequent"])
@pytest.mark.parametrize("method", ["continuous", "localsgd"])
def test_all_ranks_score_one_model_although_they_validate_without_eval(method, gaps):
    script = Script(method, **({"every": 7} if method == "localsgd" else {}))
    with said():
        scores = [script.train(steps).score() for steps in gaps]
    tw.finish()
    assert gathered(scores) == [scores] * 2


@pytest.mark.parametrize("late", ["request", "_send", "_wait_for_answer"])
@pytest.mark.parametrize("method", ["continuous", "localsgd"])
def test_a_rank_that_lags_by_an_evaluation_refuses_nobody_the_next_mean(monkeypatch, method, late):
    """Rank 0 asks for the next mean before rank 1 has asked for the last, or has taken it."""
    plain = getattr(_mean.AveragingService, late)

    def lagging(*arguments):
        time.sleep(0.2 * tw.rank() * (late != "_wait_for_answer"))
        result = plain(*arguments)
        time.sleep(0.2 * tw.rank() * (late == "_wait_for_answer"))
        return result

    script = Script(method, **({"every": 20} if method == "localsgd" else {}))
    with said(), monkeypatch.context() as patch:
        patch.setattr(_mean.AveragingService, late, lagging)
        scores = [script.train(steps).score() for steps in (9, 2, 2)]
    tw.finish()
    assert gathered(scores) == [scores] * 2


@pytest.mark.parametrize(
    ("steps", "requests"),
    [(range(1, 41), 0), (range(20, 41), 1), ([1, 2, 3, 5, 6, 9, 11, 13, 14, 18, 20, 21], 0)],
    ids=["always", "after a warm-up", "at random"],
)
def test_frequent_passes_without_gradients_belong_to_the_training(monkeypatch, steps, requests):
    asked = counted(monkeypatch, _mean.AveragingService, "request")
    script = Script()

    def generate():
        if script.steps in steps:
            script.score(), script.score()

    with said() as messages:
        script.train(40, generate)
    tw.finish()
    assert len(asked) == requests
    assert [text for text in messages() if "own model" in text] == []


def test_a_rare_pass_gets_no_warning_where_there_is_no_mean():
    script = Script("asgd")
    with said() as messages:
        script.train(10).score()
    tw.finish()
    assert [text for text in messages() if "own model" in text] == []


@pytest.mark.parametrize("path", ["hook", "own loop"])
def test_a_logged_sum_copies_no_weights_unless_a_rank_saves_before_it(monkeypatch, path):
    script = Script(path=path)
    copies = counted(monkeypatch, _model.Weights, "on_host")
    store = dist.distributed_c10d._get_default_store()
    for _ in range(3):
        script.train(5)
        dist.all_reduce(torch.ones(1))
    assert copies == []
    script.train(5)
    if tw.rank():
        store.set(f"at the sum, {path}", "")
    else:
        store.wait([f"at the sum, {path}"])
    with said() as messages:
        if not tw.rank():
            torch.save(script.net.state_dict(), "model.pt")
        dist.all_reduce(torch.ones(1))
    assert len(copies) == 1
    tw.finish()
    assert [text for text in messages() if "own model" in text] == []


def test_a_save_beside_a_collective_that_thinwire_cannot_see_is_no_deadlock(monkeypatch):
    monkeypatch.setattr(_deadlock, "STANDSTILL", 2.0)
    monkeypatch.setattr(_mean, "_RENEWED_WAIT", 0.2)
    monkeypatch.setattr(_mean, "_PATIENCE", 8.0)
    script = Script().train(5)
    with said() as messages:
        if not tw.rank():
            torch.save(script.net.state_dict(), "model.pt")
        dist.group.WORLD.allreduce([torch.ones(1)]).wait()
    tw.finish()
    assert tw.rank() or any("rank 1 is busy with something else" in text for text in messages())

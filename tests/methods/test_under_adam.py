"""The forms of the sparse methods and of OD-SGD that suit any optimizer."""

import copy
import warnings

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.cluster import load_cluster
from thinwire.methods import ODSGD, build_method
from thinwire.methods.changes import Changes
from thinwire.methods.harm import Cautions
from thinwire.methods.serving import Message
from thinwire.testing.check_method import check_method
from thinwire.testing.toys import Moons
from thinwire.wire.virtual import World
from thinwire.worker import Optimizer, Plan, Replica, Worker
from thinwire.worker.batches import SampleStream

SPARSE = ["topk", "gtopk", "oktopk", "lags"]
TASK, STEPS = Moons(), 10


def train(program):
    """The parameters that two workers with AdamW end with."""
    adam = Optimizer(name="adamw", lr=0.02, weight_decay=0.1)
    plan = Plan(shares=(4, 4), steps=STEPS, speeds=(1, 1), optimizer=adam, evaluate_at="call")

    def worker(comm):
        w = Worker(comm, Replica(TASK, plan, comm, lambda *_: None), SampleStream(64, 0))
        program(w)
        return w.params

    first, second = World(load_cluster("gigabit"), placement=[0, 1]).run(worker)
    assert torch.equal(first, second)
    return first


def test_top_k_of_updates_follows_its_rule():
    def by_hand(w):
        common = w.params.clone()
        for batch in w.batches():
            w.apply(w.gradient(batch))
            lead, sent = w.params - common, torch.zeros_like(common)
            index = lead.abs().sort(descending=True, stable=True).indices[: len(lead) // 10]
            sent[index] = lead[index]
            common += w.all_reduce(sent / 2)
            w.params.copy_(common + (lead - sent))
        w.all_reduce_(w.params).div_(2)

    method = build_method("topk", {"density": 0.1, "select": "updates"})
    torch.testing.assert_close(train(method.worker), train(by_hand))


@pytest.mark.parametrize(
    ("name", "settings"),
    [(name, {}) for name in SPARSE[:-1]]
    + [("lags", {"dense_below": 9, "adaptive": adaptive}) for adaptive in (False, True)],
)
def test_no_update_is_lost_or_counted_twice(name, settings, monkeypatch):
    """With gradients that ignore the weights, the end is the mean of two separate trainings."""
    monkeypatch.setattr(
        Worker, "gradient", lambda w, _, **__: torch.randn(len(w.params), generator=w.rng)
    )

    def apart(w):
        for batch in w.batches():
            w.apply(w.gradient(batch))
        w.all_reduce_(w.params).div_(2)

    settings = {"density": 0.1, "select": "updates"} | settings
    torch.testing.assert_close(train(build_method(name, settings).worker), train(apart))


@pytest.mark.slow
@pytest.mark.parametrize("adaptive", [False, True])
def test_the_form_on_updates_keeps_what_every_method_must(adaptive):
    findings = check_method("lags", {"select": "updates", "adaptive": adaptive})
    assert [x for x in findings if not x.kept] == []


@pytest.mark.parametrize("name", SPARSE)
def test_the_published_form_keeps_its_name_and_names_the_other_under_adam(name):
    def told(optimizer, **settings):
        with warnings.catch_warnings(record=True, action="always") as caught:
            cautions = Cautions(build_method(name, settings), 0, 2)
            cautions.optimizers([optimizer(nn.Linear(1, 1).parameters())])
        return "".join(str(warning.message) for warning in caught)

    assert 'select="updates"' in told(torch.optim.AdamW)
    assert told(torch.optim.SGD) == told(torch.optim.AdamW, select="updates") == ""
    assert "select" not in repr(build_method(name, {}))  # by which checkpoints know it


def test_odsgd_guesses_by_adams_own_rule():
    def by_hand(w):
        common = nn.Parameter(w.params.clone())
        adam = w.plan.optimizer.build(common)
        for batch in w.batches():
            guess, twin = copy.deepcopy((common, adam))
            guess.grad = w.gradient(batch).clone()
            common.grad = w.all_reduce(guess.grad / 2)
            twin.step()
            adam.step()
            w.params.copy_(guess.data)
        w.params.copy_(common.data)

    torch.testing.assert_close(train(ODSGD(warmup=0).worker), train(by_hand))


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.RMSprop, torch.optim.SGD])
def test_in_a_loop_of_one_rank_the_guess_is_the_plain_step(kind):
    def weights(method):
        torch.manual_seed(0)
        model = nn.Linear(4, 1)
        optimizer = kind([{"params": [model.weight]}, {"params": [model.bias], "lr": 0.1}], lr=0.01)
        with tw.distribute(model, optimizer, method=method):
            for x in torch.randn(12, 8, 4):
                optimizer.zero_grad()
                (model(x) - 3).square().mean().backward()
                optimizer.step()
        return model.state_dict()

    torch.testing.assert_close(weights("odsgd"), weights("alone"))


def test_a_run_that_began_with_guesses_by_sgd_keeps_them(capfd):
    def resumed(w):
        w.resume(0, {"global": w.params.clone(), "sent": torch.zeros_like(w.params)})
        ODSGD().worker(w)

    assert torch.equal(train(resumed), train(ODSGD(local_momentum=0).worker))
    assert "began with local steps of SGD" in capfd.readouterr().err


def test_a_frozen_layer_stands_still_with_its_unsent_updates():
    def program(w):
        def before_step(step):
            next(w.model.parameters()).requires_grad_(step < 3)
            seen.append(next(w.model.parameters()).detach().clone())

        seen, w.before_step = [], before_step
        w.apply = lambda gradient, _: w.params.sub_(gradient, alpha=0.1)
        build_method("topk", {"density": 0.05, "select": "updates"}).worker(w)
        assert torch.equal(seen[3], seen[-1])

    train(program)


def test_what_a_sparse_commit_leaves_unsent_stays_in_the_weights():
    def program(w):
        server, changes = w.params.clone(), Changes(w, "none")
        changes.step(torch.ones_like(server))
        stepped = w.params.clone()
        values, index = changes.pack(changes.change(), 0.1)
        changes.take(Message((server.index_add_(0, index, values),)))
        torch.testing.assert_close(w.params, stepped)
        torch.testing.assert_close(server + changes.change(), stepped)

    train(program)

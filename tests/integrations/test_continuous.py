"""`continuous` in scripts on real ranks: whatever the timing, they evaluate and keep one model."""

from __future__ import annotations

import contextlib
import copy
import statistics
import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from framework_hosts import fitted, gathered, one_model, said, trainer_for, vector
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.loop.core._running import running
from thinwire.loop.shared import _sharing
from thinwire.methods.continuous import _gap, _steering, _stream

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]
on_two_and_three = pytest.mark.parametrize("num_hosts", [2, 3])

WIDTH = 128
TOKENS = torch.arange(WIDTH)


class Tied(nn.Module):
    """Learns each token's successor, with one matrix for input and output and a frozen layer."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.rows = nn.Embedding(WIDTH, WIDTH)
        nn.init.normal_(self.rows.weight, std=0.1)
        self.frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
        self.hidden = nn.Linear(WIDTH, WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.out.weight = self.rows.weight

    def forward(self, tokens):
        logits = self.out(self.hidden(self.frozen(self.rows(tokens))))
        return nn.functional.cross_entropy(logits.float(), (tokens + 1) % WIDTH)


class Script:
    """Each rank sees only its own tokens, so a low loss on all needs every rank's updates."""

    def __init__(self, hooked=True, dtype=torch.float32, scaled=False):
        self.net = Tied().to(dtype)
        trained = [param for param in self.net.parameters() if param.requires_grad]
        self.optimizer = torch.optim.Adam(trained, 0.01)
        self.scaler = torch.GradScaler("cpu", enabled=scaled)
        self.model = DistributedDataParallel(self.net) if hooked else self.net
        if hooked:
            self.hook = tw.ddp_hook(
                self.model, method="continuous", pace="equal", lr_scale=1, deadline=60
            )
        else:
            tw.distribute(
                self.net, self.optimizer, method="continuous", pace="equal", lr_scale=1, deadline=60
            )

    def train(self, steps, overflows=(), pause=0.003):
        self.model.train()
        for step in range(steps):
            self.optimizer.zero_grad()
            loss = self.model(TOKENS[tw.rank() :: tw.size()])
            self.scaler.scale(loss * (torch.inf if step in overflows else 1)).backward()
            self.scaler.step(self.optimizer)
            self.scaler.update()
            time.sleep(pause)
        return self


def loss_of(weights):
    net = Tied()
    net.load_state_dict(weights)
    return net(TOKENS).item()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("hooked", [True, False])
def test_tied_frozen_and_half_weights_learn_from_all_ranks(hooked, dtype):
    script = Script(hooked, dtype).train(40)
    tw.finish()
    one_model(script.net)
    assert loss_of(script.net.state_dict()) < 0.1
    assert script.net.out.weight is script.net.rows.weight
    assert script.net.frozen.weight.equal(Tied().to(dtype).frozen.weight)


def thin_rounds():
    """Within, rounds carry the signs of a twentieth of the weights, however fast the link is."""
    return mock.patch.object(_steering, "choose_form", return_value=_steering.RoundForm(0.38, 15))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@on_two_and_three
def test_signs_carry_what_tied_frozen_and_half_weights_learn(dtype):
    with thin_rounds():
        script = Script(dtype=dtype).train(120, pause=0.01)
        assert running[0].worker.under_way["stream"]._steering.form.height
        tw.finish()
    one_model(script.net)
    assert loss_of(script.net.state_dict()) < 0.1
    assert script.net.frozen.weight.equal(Tied().to(dtype).frozen.weight)


@pytest.mark.parametrize("is_thin", [False, True])
@on_two_and_three
def test_a_mean_travels_in_4_bits_although_the_ranks_arrive_rounds_apart(is_thin):
    with thin_rounds() if is_thin else contextlib.nullcontext():
        script = Script().train(12, pause=0.03 if tw.rank() else 0.0)
        weights = nn.utils.parameters_to_vector(script.net.parameters()).detach()
        with mock.patch.object(_sharing.Sharing, "_report") as report, script.hook.shared():
            shown = nn.utils.parameters_to_vector(script.net.parameters()).detach()
        tw.finish()
    assert report.call_args.args[0].nbytes < 0.51 * (2 * WIDTH + 1) * WIDTH
    exact = torch.tensor(gathered(weights.tolist())).mean(0)
    first = nn.utils.parameters_to_vector(Tied().parameters())
    assert torch.dist(shown, exact) < 0.25 * torch.dist(first, exact)
    assert gathered(shown.tolist()) == [shown.tolist()] * tw.size()


def test_steps_that_overflow_on_one_rank_harm_no_other():
    script = Script(scaled=True).train(40, overflows=(0, 5, 6) if tw.rank() else ())
    tw.finish()
    one_model(script.net)
    assert loss_of(script.net.state_dict()) < 0.1


@on_two_and_three
def test_rank_0_saves_the_ranks_mean_while_the_others_train_on():
    with said() as messages:
        script = Script().train(45, pause=0.003 if tw.rank() else 0.01)
        if tw.rank() == 0:
            torch.save(script.net.state_dict(), "middle")
        script.train(60, pause=0.01)
        if tw.rank() == 0:
            torch.save(script.net.state_dict(), "last")
        tw.finish()
    assert not any("own model" in text or "own weights" in text for text in messages())
    final = one_model(script.net)
    if tw.rank() == 0:
        assert loss_of(torch.load("middle")) < 0.5
        saved = Tied()
        saved.load_state_dict(torch.load("last"))
        assert vector(saved) == final


@on_two_and_three
def test_all_ranks_evaluate_one_model_after_a_barrier():
    script = Script().train(20)
    dist.barrier()
    with torch.no_grad():
        loss = script.model.eval()(TOKENS).item()
    assert gathered(loss) == [loss] * tw.size()
    script.train(5)
    tw.finish()


@pytest.mark.parametrize("only_rank_0", [False, True])
@pytest.mark.parametrize("hooked", [True, False])
def test_weights_that_are_loaded_after_the_last_step_stay(hooked, only_rank_0):
    best = copy.deepcopy(Tied().state_dict())
    script = Script(hooked).train(10)
    if tw.rank() == 0 or not only_rank_0:
        script.net.load_state_dict(best)
    tw.finish()
    assert one_model(script.net) == vector(Tied())


@pytest.mark.parametrize("num_hosts", [3])
def test_weights_that_are_loaded_between_steps_stay_though_one_rank_is_ahead(num_hosts):
    best = copy.deepcopy(Tied().state_dict())
    script = Script().train(20)
    moved = torch.dist(script.net.rows.weight, best["rows.weight"])
    script.optimizer.param_groups[0]["lr"] = 0.0
    script.train(15, pause=0.01)
    dist.barrier()
    script.train(10, pause=0.05 if tw.rank() else 0.0)
    script.net.load_state_dict(best)
    script.train(40, pause=0.01)
    tw.finish()
    assert torch.dist(script.net.rows.weight, best["rows.weight"]) < 0.01 * moved


def test_a_layer_that_is_unfrozen_later_is_averaged_too():
    script = Script().train(10)
    script.net.frozen.requires_grad_(True)
    script.optimizer.add_param_group({"params": list(script.net.frozen.parameters())})
    script.train(30)
    tw.finish()
    one_model(script.net)
    assert loss_of(script.net.state_dict()) < 0.1
    assert not script.net.frozen.weight.equal(Tied().frozen.weight)


def test_a_rank_with_fewer_batches_holds_up_no_other():
    script = Script(hooked=False).train(80 if tw.rank() else 30, pause=0)
    tw.finish()
    one_model(script.net)


def test_no_round_leaves_during_a_collective_of_the_script(monkeypatch):
    monkeypatch.setattr(_stream, "_LONGEST_HOLD", 60.0)
    monkeypatch.setattr(_gap, "_LIMIT", torch.inf)  # no step may wait for a round that is held
    script = Script().train(12)
    stream = running[0].worker.under_way["stream"]
    dist.all_reduce(torch.ones(1))
    if tw.rank() == 0:  # it waits in the collective, while the other rank asks for a round
        dist.all_reduce(torch.ones(1))
    else:
        time.sleep(0.5)
        held = stream._rounds.begin(None)
        time.sleep(0.5)
        assert not held.done
        dist.all_reduce(torch.ones(1))
        held.wait(30)
    script.train(4)
    tw.finish()


def sharp_head(ranks, rank, make_model):
    """Trains a linear head at half of the highest rate that DDP bears. Returns its final error."""
    random = torch.Generator().manual_seed(0)
    hidden = torch.randn(120 * 64, 24, generator=random)
    x = (hidden @ torch.randn(24, 256, generator=random) / 5).relu()
    y = (hidden @ torch.randn(24, 32, generator=random) / 5).tanh()
    torch.manual_seed(0)
    head = nn.Linear(256, 32)
    model = make_model(head)
    optimizer = torch.optim.SGD(head.parameters(), 0.8, momentum=0.9)
    schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [100])
    scaler = torch.GradScaler("cpu")
    for rows in torch.arange(len(x)).split(64):
        optimizer.zero_grad()
        for part in rows[rank::ranks].chunk(2):
            scaler.scale(((model(x[part]) - y[part]).square().mean() - 3) / 2).backward()
        scaler.step(optimizer)
        scaler.update()
        schedule.step()
        # These steps are shorter than a time slice, so the load would decide how late a merge is.
        time.sleep(0.03 * (ranks > 1))
    if ranks > 1:
        tw.finish()
    return (head(x) - y).square().mean().item()


def test_a_wait_in_the_first_steps_states_no_time_of_one_host_that_it_cant_know(monkeypatch):
    monkeypatch.setattr(_gap, "_LIMIT", -1.0)  # the first round begins a wait
    model = DistributedDataParallel(nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with said(verbose=False) as messages:
        tw.ddp_hook(model, method="continuous", pace="equal")
        for _ in range(6):
            loss = model(torch.ones(4)).square().mean()
            time.sleep(0.2)
            loss.backward()
            optimizer.step()
        tw.finish()
    lines = [text for text in messages() if "waits for its own round" in text]
    assert len(lines) == (tw.rank() == 0)
    assert not any("One host alone" in line for line in lines)


def test_a_rate_that_a_late_merge_does_not_bear_ends_at_ddps_error():
    def hooked(head):
        model = DistributedDataParallel(head)
        tw.ddp_hook(model, method="continuous", pace="equal")
        return model

    errors = []
    # The step at which a wait begins varies, and the error with it. On overloaded cores one run in
    # eight ends higher, so the median of three would fail one time in twenty.
    for _ in range(9):
        with said(verbose=False) as messages:
            errors.append(sharp_head(2, tw.rank(), hooked))
        assert sum("waits for its own round" in text for text in messages()) == (tw.rank() == 0)
    assert statistics.median(errors) < 1.1 * sharp_head(1, 0, lambda head: head)


def test_a_trainer_and_lightning_end_with_one_model():
    trainer = trainer_for("continuous", eval_strategy="steps", eval_steps=4, save_strategy="epoch")
    trainer.train()
    one_model(trainer.model)
    losses = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]
    assert losses[-1] < losses[0]
    assert gathered(losses) == [losses] * 2
    one_model(fitted(method="continuous"))

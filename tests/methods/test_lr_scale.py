"""`lr_scale` of the methods with rounds."""

from __future__ import annotations

import copy
import itertools

import pytest
import torch

import thinwire as tw
from thinwire.errors import InputError
from thinwire.run.settings import MethodSpec
from thinwire.testing.processes import run_processes
from thinwire.worker.stepping import on_trial, rates_times

METHODS = [
    "localsgd:every=4",
    "localsgd:every=4:up=int8:pace=speed",
    "diloco:every=4",
    "diloco:every=4:site_every=2:site_size=2",
    "streaming:every=4",
    "sparseloco:every=4",
]


def method(text):
    return MethodSpec.parse(text).build()


@pytest.mark.parametrize("text", METHODS)
def test_it_equals_a_higher_learning_rate(run_method, text):
    scaled = run_method(method(f"{text}:lr_scale=2"), 3, lr=0.05).params[0]
    assert torch.equal(scaled, run_method(method(text), 3, lr=0.1).params[0])


def test_a_single_worker_ignores_it(run_method):
    scaled, plain = (run_method(method(x), 1).params[0] for x in ("localsgd:lr_scale=2", "ssgd"))
    assert torch.equal(scaled, plain)


@pytest.mark.parametrize("text", METHODS)
def test_checkpoints_know_it_only_where_it_is_set(text):
    assert "lr_scale" not in repr(method(text))
    assert "lr_scale=1.4" in repr(method(f"{text}:lr_scale=1.4"))


@pytest.mark.parametrize("text", METHODS)
def test_it_must_be_positive(text):
    with pytest.raises(InputError, match="lr_scale = 0"):
        method(f"{text}:lr_scale=0")


def loop(rank, lr, **settings):
    """The weights, and the rates that the script sees."""
    torch.manual_seed(0)
    model, seen = torch.nn.Linear(8, 2), []
    groups = [{"params": [model.weight]}, {"params": [model.bias], "lr": torch.tensor(lr / 2)}]
    optimizer = torch.optim.AdamW(groups, lr)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    with tw.distribute(model, optimizer, method="localsgd", every=2, **settings):
        for x in torch.randn(4, 3, 8, generator=torch.Generator().manual_seed(rank)):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            seen.append(optimizer.param_groups[0]["lr"])
            scheduler.step()
    return [x.tolist() for x in model.parameters()], seen


def loops(rank, size):
    return loop(rank, 0.125, lr_scale=2), loop(rank, 0.25)


@pytest.mark.slow
@pytest.mark.distributed
def test_a_loop_steps_at_the_scaled_rates_and_its_scheduler_sees_the_plain_ones():
    for (scaled, seen), (higher, _) in run_processes(loops, 2):
        assert scaled == higher
        assert seen == [1 / 8, 1 / 16, 1 / 32, 1 / 64]


RAMPED = [*METHODS[:3], "streaming:every=8", "streaming:every=8:delay=2:pace=speed"]


def ramped_rates(rank, size):
    """By method, the factor of each step, in a loop that is resumed after 8 steps."""

    class Noting(torch.optim.SGD):
        def step(self):
            seen[text].append((step, self.param_groups[0]["lr"]))

    seen = {text: [] for text in RAMPED}
    for text in RAMPED:
        state = None
        for steps in 8, 16:
            model = torch.nn.Linear(8, 2)
            optimizer = Noting(model.parameters(), 1.0)
            with tw.distribute(model, optimizer, method=method(f"{text}:lr_scale=2:lr_ramp=12")):
                if state:
                    tw.load_state_dict(state)
                for step in itertools.chain.from_iterable(tw.rounds(steps)):  # noqa: B007
                    optimizer.zero_grad()
                    model(torch.ones(8)).sum().backward()
                    optimizer.step()
                state = copy.deepcopy(tw.state_dict())
    return seen


@pytest.mark.slow
@pytest.mark.distributed
def test_a_ramp_follows_the_global_step_also_by_speed_and_after_a_resume():
    for seen in run_processes(ramped_rates, 2):
        for text in RAMPED:
            steps, rates = zip(*seen[text], strict=True)
            assert steps[-1] == 15
            assert rates == pytest.approx([1 + min(step / 12, 1) for step in steps]), text


@pytest.mark.parametrize("settings", ["lr_ramp=10", "lr_scale=2:lr_ramp=-1"])
def test_a_ramp_needs_a_scale_and_a_length(settings):
    with pytest.raises(InputError, match="lr_ramp"):
        method(f"localsgd:{settings}")


def test_an_optimizer_without_a_rate_is_refused():
    optimizer = torch.optim.Optimizer([torch.nn.Parameter(torch.ones(1))], {"lr": None})
    with pytest.raises(InputError, match="has no learning rate"), rates_times(optimizer, 2):
        pass


def test_a_rate_that_the_optimizer_sets_itself_stays():
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], 0.1)
    with rates_times(optimizer, 2):
        optimizer.param_groups[0]["lr"] = 0.5
    assert optimizer.param_groups[0]["lr"] == 0.5


def test_a_rate_that_the_optimizer_derives_from_the_raised_one_is_raised_only_once():
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], 0.1)
    for _ in range(9):
        with rates_times(optimizer, 2):
            optimizer.param_groups[0]["lr"] *= 0.99
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.1 * 0.99**9)


def test_a_scripts_step_hooks_see_the_plain_rate_and_no_trial():
    weight, seen = torch.nn.Parameter(torch.zeros(1)), []
    weight.grad = torch.ones(1)
    optimizer = torch.optim.SGD([weight], 1.0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.register_step_pre_hook(lambda *_: seen.append(optimizer.param_groups[0]["lr"]))
    optimizer.register_step_post_hook(lambda *_: scheduler.step())
    for _ in range(3):
        with rates_times(optimizer, 2):
            optimizer.step()
    assert seen == [1, 0.5, 0.25]
    assert weight.item() == -2 * sum(seen)
    with on_trial(optimizer):
        optimizer.step()
    assert scheduler.last_epoch == 3

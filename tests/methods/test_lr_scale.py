"""`lr_scale` of the methods with rounds."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from thinwire.errors import InputError
from thinwire.run.settings import MethodSpec
from thinwire.testing.processes import run_processes
from thinwire.worker.stepping import rates_times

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


def test_an_optimizer_without_a_rate_is_refused():
    optimizer = torch.optim.Optimizer([torch.nn.Parameter(torch.ones(1))], {"lr": None})
    with pytest.raises(InputError, match="has no learning rate"), rates_times(optimizer, 2):
        pass


def test_a_rate_that_the_optimizer_sets_itself_stays():
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], 0.1)
    with rates_times(optimizer, 2):
        optimizer.param_groups[0]["lr"] = 0.5
    assert optimizer.param_groups[0]["lr"] == 0.5

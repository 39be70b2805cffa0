"""Unequal batches bear skipped steps and overwritten losses. The speeds are given."""

import copy

import pytest
import torch
import torch.distributed as dist
from framework_hosts import gathered
from torch.utils.data import DataLoader, DistributedSampler
from unequal_ranks import Rows, unequal, wrapped

import thinwire as tw
from thinwire.loop.auto import _chooser
from thinwire.loop.launch import Launch
from thinwire.loop.record import _journal

pytestmark = [pytest.mark.distributed, pytest.mark.usefixtures("on_hosts")]

LOSSES = {
    "mean": lambda output, y: (output - y).square().mean(),
    "sum": lambda output, y: (output - y).square().sum() / 96,
}


def loader_of(steps):
    data = Rows(32 * steps)
    return DataLoader(data, 16, sampler=DistributedSampler(data))


@pytest.mark.parametrize(
    ("method", "skipped", "passes"),
    [
        ("auto", {0, 1, 2}, 1),
        ("auto", {3, 6, 20}, 1),
        ("auto", {0, 20}, 2),
        ("ssgd", {0, 4, 20}, 1),
        ("continuous", {0, 4, 20}, 1),
    ],
    ids=["at first", "when timed", "accumulated", "on buckets", "local steps"],
)
def test_shares_follow_the_speeds_after_steps_that_a_scaler_skips(method, skipped, passes):
    with unequal("auto") as run:
        model, optimizer = wrapped(run)
        scaler = torch.GradScaler("cpu", init_scale=256.0)
        sizes = []
        with tw.ddp_hook(model, method=method, deadline=60):
            for row, (_, x, y) in enumerate(loader_of(80 * passes)):
                step = row // passes
                if step == 40:
                    run.seconds[:2] = 0.03, 0.01
                factor = torch.inf if step in skipped else 1.0
                scaler.scale(factor * LOSSES["mean"](model(x), y)).backward()
                if (row + 1) % passes == 0:
                    scaler.step(optimizer)
                    scaler.update()
                    optimizer.zero_grad()
                    sizes.append(len(x))
    assert scaler.get_scale() == 256 / 2 ** len(skipped)
    assert gathered((sizes[39], sizes[-1])) == [(24, 8), (8, 24)]


def test_shares_follow_the_speeds_after_steps_have_got_fewer_batches():
    with unequal("auto") as run:
        model, optimizer = wrapped(run)
        with tw.ddp_hook(model, method="auto", deadline=60):
            for row, (_, x, y) in enumerate(loader_of(100)):
                if row == 60:
                    run.seconds[:2] = 0.03, 0.01
                LOSSES["mean"](model(x), y).backward()
                if row % 2 or row > 40:
                    optimizer.step()
                    optimizer.zero_grad()
    assert gathered(len(x)) == [8, 24]


def test_the_time_in_which_auto_plans_does_not_hide_the_ranks_speeds(monkeypatch):
    with unequal() as run:
        monkeypatch.setattr(_chooser, "peak_of", lambda _: run.compute(10_000 / (1, 3)[rank]) or 1)
        model, optimizer = wrapped(run)
        rank = dist.get_rank()
        with tw.ddp_hook(model, method="auto", deadline=60):
            for _, x, y in loader_of(12):
                LOSSES["mean"](model(x), y).backward()
                optimizer.step()
    assert gathered(len(x)) == [24, 8]


@pytest.mark.parametrize(("verbose", "num_lines"), [(False, 1), (True, 2)])
def test_only_verbose_prints_an_adjustment_of_the_shares(verbose, num_lines, monkeypatch):
    monkeypatch.setattr(_journal, "current_launch", lambda: Launch(record="as under run"))
    with unequal(verbose=verbose) as run:
        model, optimizer = wrapped(run)
        with tw.ddp_hook(model, method="auto", deadline=60):
            for step, (_, x, y) in enumerate(loader_of(60)):
                run.seconds[1] = 0.03 if step < 20 else 0.07
                LOSSES["mean"](model(x), y).backward()
                optimizer.step()
    assert gathered(len(x)) == [28, 4]
    assert run.told.count("the ranks' batches have") == num_lines


def sum_after(loss, scaler):
    scaler.scale(loss).backward()
    dist.all_reduce(loss)


def sum_before(loss, scaler):
    dist.all_reduce(loss.detach())
    scaler.scale(loss).backward()


def sum_on_slow_rank(loss, scaler):
    scaled = scaler.scale(loss)
    dist.reduce(tensor=loss.data, dst=1)
    scaled.backward()


def reuse_memory(loss, scaler):
    """As the next replay of a CUDA graph does."""
    loss.backward()
    loss.data.fill_(1 + dist.get_rank())


HABITS = {x.__name__: x for x in (sum_after, sum_before, sum_on_slow_rank, reuse_memory)}


@pytest.mark.parametrize("kind", LOSSES)
@pytest.mark.parametrize("habit", HABITS)
def test_a_step_is_ddps_although_the_script_overwrites_its_loss(habit, kind):
    with unequal() as run:
        model, optimizer = wrapped(run)
        loader = loader_of(40)
        scaler = torch.GradScaler("cpu", init_scale=4.0, enabled=habit == "sum_on_slow_rank")
        with tw.ddp_hook(model, method="auto", deadline=60):
            for batch in loader:
                indices, x, y = batch
                before = copy.deepcopy(model.module.layers)
                HABITS[habit](LOSSES[kind](model(x), y), scaler)
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
    assert gathered(len(x)) == [24, 8]
    for half in torch.cat(gathered(indices)).chunk(2):
        _, x, y = loader.dataset[half]
        (LOSSES[kind](before(x), y) / 2).backward()
    expected = before[0].weight - 0.05 * before[0].weight.grad
    torch.testing.assert_close(model.module.layers[0].weight, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("optimizer", "method", "parts", "last", "words"),
    [
        ("SGD", "auto", None, [16, 16], "are equal from step"),
        ("SGD", "ssgd", "auto", [16, 16], "are equal from step"),
        ("SGD", "continuous", None, [16, 16], "are equal from step"),
        ("SGD", "auto", (3.0, 1.0), [24, 8], "--parts equal trains better"),
        ("Adam", "continuous", None, [24, 8], ""),
    ],
)
def test_sgd_returns_to_equal_batches_if_the_kind_of_loss_stays_unclear(
    optimizer, method, parts, last, words
):
    """Both ranks' losses have the value of their sum, which would pass for a mean."""
    with unequal(parts) as run:
        model, stepper = wrapped(run, optimizer=getattr(torch.optim, optimizer))
        sizes = []
        with tw.ddp_hook(model, method=method, deadline=60):
            for _, x, y in loader_of(80):
                loss = LOSSES["sum"](model(x), y)
                dist.all_reduce(loss.detach())
                (loss / 2).backward()
                stepper.step()
                stepper.zero_grad()
                sizes.append(len(x))
        assert run.batches._balancer.models[0].loss.kind is None
    assert gathered(sizes[40]) == [24, 8]
    assert gathered(sizes[-1]) == last
    lines = [line for line in run.told.splitlines() if "means or sums" in line]
    assert len(lines) == bool(words)
    assert all(words in line for line in lines)


@pytest.mark.parametrize("method", ["auto", "ssgd", "continuous"])
def test_a_script_whose_totals_assume_equal_batches_keeps_them_and_equal_steps(method):
    with unequal("auto") as run:
        model, optimizer = wrapped(run)
        loader, counted = loader_of(20), 0
        with tw.ddp_hook(model, method=method, deadline=60) as hook:
            for _, x, y in loader:
                LOSSES["mean"](model(x), y).backward()
                optimizer.step()
                counted += (y > 0).sum().item()
            hook.division.keep_steps_equal(None)
            obstacle = hook.division.step_obstacle
    assert len(x) == 16
    assert "`counted` in test_unequal_habits.py grows with the batch" in obstacle.reason
    assert f"because {obstacle.reason}" in run.told

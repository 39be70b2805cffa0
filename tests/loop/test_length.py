"""How the length of a plain loop is found."""

from __future__ import annotations

import contextlib
import math

import pytest
import torch
from torch.optim import lr_scheduler as schedules
from torch.utils.data import DataLoader

import thinwire as tw
from thinwire.loop.core._running import running
from thinwire.loop.core._schedulers import _lowest_at, peak_of, schedule_length


def cosine(step):
    return min(step / 10, 0.1 + 0.45 * (1 + math.cos(math.pi * step / 700)))


def warm(optimizer):
    parts = [schedules.LinearLR(optimizer, 0.1), schedules.CosineAnnealingLR(optimizer, 90)]
    return schedules.SequentialLR(optimizer, parts, [10])


@pytest.mark.parametrize(
    ("make", "each_step", "length"),
    [
        (warm, True, 100),
        (lambda x: schedules.PolynomialLR(x, 250), True, 250),
        (lambda x: schedules.LinearLR(x, 1.0, 0.0, 250), True, 250),
        (lambda x: schedules.LinearLR(x, 0.1, 1.0, 250), True, 0),  # a warm-up
        (lambda x: schedules.LambdaLR(x, cosine), True, 700),
        (lambda x: schedules.LambdaLR(x, lambda step: (step + 1) ** -0.5), True, 0),
        (lambda x: schedules.LambdaLR(x, ([1.0] * 30).__getitem__), True, 0),
        (lambda x: schedules.CosineAnnealingLR(x, 5), False, 5 * 20),
        (lambda x: schedules.StepLR(x, 5), False, 0),
    ],
)
def test_the_length_comes_from_the_scheduler_and_the_loader(make, each_step, length):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = make(optimizer)
    with tw.distribute(model, optimizer, method="auto", progress=False):
        with contextlib.ExitStack() as undo:  # a single rank leaves the loaders alone
            undo.callback(running[0].length.watch_loaders())
            for index, x in zip(range(14), DataLoader(torch.ones(40, 2)), strict=False):
                model(x).sum().backward()
                if index == 4:
                    list(DataLoader(torch.ones(9, 2)))  # an evaluation
                if index % 2:
                    optimizer.step()
                    optimizer.zero_grad()
                    if each_step:
                        scheduler.step()
        assert running[0].length.scheduled() == length


@pytest.mark.parametrize(
    ("make", "length"),
    [
        (warm, 100),
        (lambda x: schedules.PolynomialLR(x, 300), 300),
        (lambda x: schedules.LinearLR(x, 1.0, 0.0, 300), 300),
        (lambda x: schedules.LambdaLR(x, lambda step: 1 - step / 300), 300),
        (lambda x: schedules.LinearLR(x, 1.0, 0.1, 300), 0),
        (lambda x: schedules.LambdaLR(x, lambda step: max(0.1, 1 - step / 300)), 0),
        (lambda x: schedules.LambdaLR(x, lambda step: abs(1 - step % 600 / 300)), 0),
        (lambda x: schedules.LambdaLR(x, [lambda step: 1 - step / 300, lambda _: 1]), 0),
    ],
)
def test_a_schedule_ends_no_training_that_may_still_learn(make, length):
    groups = [{"params": [param]} for param in torch.nn.Linear(2, 1).parameters()]
    assert schedule_length(make(torch.optim.SGD(groups, 0.1)), probe=True, final=True) == length


@pytest.mark.parametrize("cycle", [150, 1000, 10_000])
@pytest.mark.parametrize("warm_up", [0.1, 0.01])
def test_a_schedule_that_begins_again_ends_with_its_first_cycle(cycle, warm_up):
    def factor(step):
        done = step % cycle / cycle
        return min(done / warm_up, 0.1 + 0.45 * (1 + math.cos(math.pi * done)))

    assert _lowest_at(factor) == cycle


def cyclic(optimizer):
    return schedules.CyclicLR(optimizer, 0.01, 0.7, 5000)


@pytest.mark.parametrize(
    ("make", "peak"),
    [
        (warm, 0.1),
        (cyclic, 0.7),
        (lambda x: schedules.OneCycleLR(x, 0.7, 9000), 0.7),
        (lambda x: schedules.LambdaLR(x, lambda step: min(step / 900, 7)), 0.7),
        (lambda x: schedules.SequentialLR(x, [schedules.ConstantLR(x), cyclic(x)], [9]), 0.7),
        (lambda x: schedules.ChainedScheduler([cyclic(x), schedules.StepLR(x, 9000)]), 0.7),
    ],
)
def test_a_schedules_peak_is_known_before_its_first_step(make, peak):
    optimizer = torch.optim.SGD(torch.nn.Linear(2, 1).parameters(), 0.1)
    scheduler, rate = make(optimizer), optimizer.param_groups[0]["lr"]
    state = scheduler.state_dict()
    assert peak_of([optimizer]) == pytest.approx(peak, rel=1e-3)  # not every step is asked
    assert (scheduler.state_dict(), optimizer.param_groups[0]["lr"]) == (state, rate)


COUNTING = {
    "a global": "n = 0\ndef f(_):\n    global n\n    n += 1\n    return 1 - n / 50",
    "a closure": "def g(n=0):\n def f(_):\n  nonlocal n\n  n += 1\n  return 1 - n / 50\n return f\nf = g()",  # noqa: E501
    "a default": "def f(_, seen=[]):\n    seen.append(0)\n    return 1 - len(seen) / 50",
    "a helper": "n = [0]\ndef g():\n    n[0] += 1\n    return n[0]\nf = lambda _: 1 - g() / 50",
    "a generator": "n = (x + 1 for x in range(999))\nf = lambda _: 1 - next(n) / 50",
    "a method": "class A:\n n = 0\n def f(a, _):\n  a.n += 1\n  return 1 - a.n / 50\nf = A().f",
}


@pytest.mark.parametrize("kind", COUNTING)
def test_a_schedule_that_counts_its_calls_is_not_advanced(kind):
    exec(COUNTING[kind], script := {})
    assert _lowest_at(script["f"]) == 0
    assert script["f"](0) == 1 - 1 / 50

"""`tw.rounds`: steps by speed in a loop of one's own. A stand-in clock makes rank 1 slow."""

from __future__ import annotations

import gc
import itertools
import math

import pytest
import torch

import thinwire as tw
from thinwire.errors import InputError
from thinwire.loop.core import _timing
from thinwire.loop.core._running import running_loop
from thinwire.loop.core._timing import StepTimer
from thinwire.testing.processes import run_processes


def pair():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model, torch.optim.SGD(model.parameters(), lr=1.0)


def step(model, optimizer, slope=1.0):
    optimizer.zero_grad()
    model(torch.tensor([[-slope]])).sum().backward()
    optimizer.step()


def train(rank, size, folder):
    clock = itertools.count(step=1 + 2 * rank)
    StepTimer._busy = lambda timer: next(clock)
    found = []
    for total in (8, 11):
        model, optimizer = pair()
        with tw.distribute(model, optimizer, method="localsgd", every=4, pace="speed"):
            tw.load(folder)
            for steps in tw.rounds(total):
                taken = []
                for number in steps:
                    step(model, optimizer, 1.0 + rank)
                    taken.append(number)
                found.append((taken, model.weight.item()))
                tw.save(folder)
        assert model.weight.item() == found[-1][1]
    model, optimizer = pair()
    with tw.distribute(model, optimizer, method="diloco:paper", every=4, pace="speed"):
        try:
            # Another system's cosine: neither the start nor the first round may object to it.
            optimizer.param_groups[0]["lr"] = math.nextafter(1.0, rank)
            for _ in itertools.chain.from_iterable(tw.rounds(8)):
                step(model, optimizer)
                optimizer.param_groups[0]["lr"] *= 0.9
        except InputError as error:
            return found, str(error)
    return found, ""


@pytest.mark.slow
@pytest.mark.distributed
def test_a_rank_three_times_as_fast_takes_three_times_the_steps(tmp_path):
    (fast, error), (slow, _) = run_processes(train, 2, tmp_path)
    # Equal steps move the mean by (4·1 + 4·2) / 2; the second round by 3/4·6·1 + 1/4·2·2.
    assert fast == [([0, 1, 2, 3], 6.0), ([4, 5, 5, 6, 7, 7], 11.5), ([8, 9, 10, 11], 17.5)]
    assert slow == [([0, 1, 2, 3], 6.0), ([5, 7], 11.5), ([8, 9, 10, 11], 17.5)]
    assert "after step 8 the ranks' learning rates differ" in error


def slowing(rank, size):
    """Each round's steps, and whether it has waited for the speeds. Rank 1 slows in the fourth."""
    seconds, waits, found = [0], [], []
    StepTimer._busy = lambda timer: seconds[0]
    model, optimizer = pair()
    with tw.distribute(model, optimizer, method="localsgd", every=4, pace="speed"):
        control = running_loop("the test").control
        plain, control.share = control.share, lambda x, name: waits.append(name) or plain(x, name)
        for number, steps in enumerate(tw.rounds(28)):
            taken, waits[:] = 0, []
            for _ in steps:
                step(model, optimizer)
                taken, seconds[0] = taken + 1, seconds[0] + (3 if rank and number >= 3 else 1)
            found.append((taken, "pace" in waits))
    return found


@pytest.mark.slow
@pytest.mark.distributed
def test_steady_speeds_cost_no_wait_and_a_change_is_followed_a_round_later():
    steps, waits = zip(*run_processes(slowing, 2)[0], strict=True)
    assert steps == (4, 4, 4, 4, 4, 6, 6)
    assert waits == (True, True, False, False, True, False, False)


def streamed(rank, size):
    """By pace: the steps of each round, the final weight, and the fragments sent."""
    clock = itertools.count(step=1 + 2 * rank)
    StepTimer._busy = lambda timer: next(clock)
    found, plain = {}, {"outer_lr": 1.0, "outer_momentum": 0.0, "merge": "keep", "bits": 32}
    for pace in ("speed", "equal"):
        model, optimizer = pair()
        model.ballast = torch.nn.Parameter(torch.zeros(19_999))
        optimizer.add_param_group({"params": [model.ballast]})
        settings = {"every": 8, "fragments": 2, "delay": 2, "pace": pace, **plain}
        with tw.distribute(model, optimizer, method="streaming", **settings):
            meter = running_loop("the test").comm.meter
            counts = [len([step(model, optimizer) for _ in steps]) for steps in tw.rounds(24)]
        found[pace] = counts, model.weight.item(), round(meter.sent / 40_000)
    return found


@pytest.mark.slow
@pytest.mark.distributed
def test_streaming_goes_by_speed_and_sends_each_fragment_once():
    fast, slow = run_processes(streamed, 2)
    # The speeds of the first two steps are known after four.
    assert (fast["speed"][0], slow["speed"][0]) == ([10, 12, 12], [6, 4, 4])
    # The weight leaves after step 4, when the ranks count equally, and from then on they count 3:1.
    assert fast["speed"][1] == slow["speed"][1] == 4 + 3 / 4 * 30 + 1 / 4 * 10
    assert fast["speed"][2] == fast["equal"][2] == 6 + 2


def loading_in_bursts(rank, size):
    """Steps take 1 s on both ranks. Rank 1 waits 8 s for every fourth batch."""
    seconds = [0.0]
    clock, plain = itertools.count(), _timing.LoadingClock
    StepTimer._busy = lambda timer: next(clock)
    _timing.LoadingClock = lambda now: plain(lambda: seconds[0])

    def collate(indices):
        seconds[0] += 8 * rank * (indices[0] % 4 == 1)

    batches = iter(torch.utils.data.DataLoader(range(99), collate_fn=collate))
    model, optimizer = pair()
    with tw.distribute(model, optimizer, method="localsgd", every=4, pace="speed"):
        return [
            len([step(model, optimizer) for _ in zip(steps, batches, strict=False)])
            for steps in tw.rounds(8)
        ]


@pytest.mark.slow
@pytest.mark.distributed
def test_loading_counts_as_a_part_of_a_step_also_in_bursts():
    assert run_processes(loading_in_bursts, 2) == [[4, 6], [4, 2]]


def scheduled(rank, size, frozen):
    clock = itertools.count(step=1 + 2 * rank)
    StepTimer._busy = lambda timer: next(clock)
    model, kinds, rates = torch.nn.Linear(1, 1), torch.optim.lr_scheduler, []
    first, second = (torch.optim.SGD([param], lr=1.0) for param in model.parameters())
    halving = [kinds.ExponentialLR(second, 0.25), kinds.ExponentialLR(second, 2.0)]
    schedulers = kinds.LambdaLR(first, lambda done: 8 - done), kinds.ChainedScheduler(halving)
    if frozen:  # as scripts do to spare their loaders' workers the copying of pages
        gc.freeze()
    with tw.distribute(model, [first, second], method="diloco:paper", every=4, pace="speed"):
        for _ in itertools.chain.from_iterable(tw.rounds(8)):
            rates.append(first.param_groups[0]["lr"])
            second.zero_grad()
            step(model, first)
            second.step()
            for each in schedulers:
                each.step()
                assert "step" not in each.state_dict()
    return rates, second.param_groups[0]["lr"], [p.item() for p in model.parameters()]


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("frozen", [False, True])
def test_the_schedulers_of_two_optimizers_follow_the_place_in_the_training(frozen):
    fast, slow = run_processes(scheduled, 2, frozen)
    assert fast[0] == [8, 7, 6, 5, 4, 3, 2, 2, 1, 0]
    assert slow[0] == [8, 7, 6, 5, 4, 2]
    assert fast[1] == slow[1] == 0.5**8
    assert fast[2] == slow[2]


def test_equal_steps_come_once_each():
    with tw.distribute(*pair(), method="localsgd", every=3):
        assert [list(steps) for steps in tw.rounds(5)] == [[0, 1, 2], [3, 4]]


@pytest.mark.parametrize(
    ("misuse", "text"),
    [
        (step, "need a loop that lets"),
        (lambda *_: list(tw.rounds(8)), "left early"),
        (lambda *_: list(next(tw.rounds(8))), "needs an optimizer.step"),
        (lambda *_: next(next(tw.rounds(8))), "ended inside a round"),
    ],
)
def test_a_loop_that_cannot_go_by_speed_is_told_so(misuse, text):
    both = pair()
    with (
        pytest.raises(InputError, match=text),
        tw.distribute(*both, method="localsgd", pace="speed"),
    ):
        misuse(*both)

"""After a rank is lost, each sum or gather of a script is true, or is refused."""

import contextlib
import os
from collections import defaultdict
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from unequal_ranks import Rows, unequal, wrapped

import thinwire as tw
from thinwire.collectives._backend.estimates import repeating_for_lost
from thinwire.errors import PeerDiedError
from thinwire.run._unedited.lost_hosts._evaluations import Evaluations
from thinwire.run._unedited.lost_hosts._sums import Sums
from thinwire.testing.processes import run_processes
from thinwire.wire._lost import Decider, allow_lost_hosts

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

BATCH, STEPS, LOST_AT = 16, 30, 14
DATA, HELD_OUT = Rows(2 * BATCH * STEPS), Rows(40, seed=1)


def reduced(value, op=dist.ReduceOp.SUM):
    dist.all_reduce(total := torch.tensor(value), op)
    return total.tolist()


def gathered(values):
    dist.all_gather(parts := [torch.tensor(values) for _ in range(2)], torch.tensor(values))
    return torch.cat(parts).tolist()


def at_root(value):
    dist.reduce(total := torch.tensor(value), 0)
    return total.item()


def as_object(value):
    dist.all_gather_object(values := [None] * 2, value)
    return values


def window(step):
    return sum(step.losses[-5:]) / 5


# By name: the steps between two calls, the call, and its true result once rank 0 has all samples.
TRUE = {
    "the loss": (1, lambda s: reduced(s.loss) / 2, lambda s: s.loss),
    "the loss now and then": (10, lambda s: reduced(s.loss, dist.ReduceOp.AVG), lambda s: s.loss),
    "a multiple of it": (1, lambda s: at_root(4 * s.loss) / 2, lambda s: 4 * s.loss),
    "a mean of the last losses": (5, lambda s: reduced(window(s)) / 2, window),
    "the loss for each sample": (1, lambda s: gathered([s.loss] * 16), lambda s: [s.loss] * 32),
    "the samples": (1, lambda s: reduced(s.samples), lambda s: 32),
    "gathered hits": (1, lambda s: sum(gathered([s.hits])), lambda s: s.hits),
    "loss and hits": (1, lambda s: reduced([s.loss, s.hits]), lambda s: [2 * s.loss, s.hits]),
    "a setting": (1, lambda s: reduced(BATCH), lambda s: 32),
    "a flag of rank 0": (5, lambda s: reduced(int(s.rank == 0)), lambda s: 1),
    "a flag of all ranks": (5, lambda s: reduced(1), lambda s: 2),
    "a wish to stop": (30, lambda s: reduced(1, dist.ReduceOp.MAX), lambda s: 1),
    "a step's maximum": (1, lambda s: reduced(s.worst, dist.ReduceOp.MAX), lambda s: s.worst),
}  # fmt: skip

REFUSED = {
    "an epoch's hits": (30, lambda s: reduced(s.all_hits)),
    "the hits of ten steps": (10, lambda s: reduced(s.all_hits % 1000)),
    "the hits so far": (1, lambda s: reduced(s.all_hits)),
    "a fraction": (1, lambda s: reduced(s.worst)),
    "the loss times the samples": (1, lambda s: reduced([s.loss * s.samples, s.samples])),
    "a flag that changes": (1, lambda s: reduced(int(s.number == 20))),
    "labels": (1, lambda s: gathered([s.hits, 7])),
    "a maximum of many steps": (10, lambda s: reduced(max(s.losses), dist.ReduceOp.MAX)),
    "an object": (30, lambda s: as_object({"hits": s.all_hits})),
}

EVALUATIONS = {
    "a sum and a count": (10, lambda s: reduced([s.errors().sum().item(), 20])),
    "a mean": (10, lambda s: reduced(s.errors().mean().item())),
    "hits after every step": (1, lambda s: reduced(int((s.errors() < 2).sum()))),
}


def host(rank, size, takes_over):
    """Returns each call's results by step, with None for a refusal, and the true ones."""
    allow_lost_hosts(Decider(lambda: True, lambda *_: None))
    dist.init_process_group("gloo")
    results, truths = defaultdict(dict), defaultdict(dict)
    step = SimpleNamespace(rank=rank, losses=[], all_hits=0)
    with contextlib.ExitStack() as ending, unequal(seconds=(0.01, 0.01)) as run:
        evaluations = Evaluations(lambda: None)
        Sums(lambda: run.batches if takes_over else None, lambda: evaluations.is_latest)
        model, optimizer = wrapped(run)
        evaluations.follow(model.module)
        _, inputs, targets = HELD_OUT[rank::2]
        step.errors = lambda: (model.eval().module(inputs) - targets).square().mean(1)
        # Each kind has a line of its own, as in a script.
        calls = {
            name: (every, eval("\n" * line + "lambda: call(step)", {"call": call, "step": step}))
            for line, (name, (every, call, *_)) in enumerate((TRUE | REFUSED | EVALUATIONS).items())
        }
        with tw.ddp_hook(model, method="auto", deadline=60):
            loader = DataLoader(DATA, BATCH, sampler=DistributedSampler(DATA))
            for step.number, (_, x, y) in enumerate(loader, start=1):
                if (rank, step.number) == (1, LOST_AT):
                    os._exit(9)
                errors = (model.train()(x) - y).square()
                (loss := errors.mean()).backward()
                optimizer.step()
                optimizer.zero_grad()
                step.loss, step.worst = loss.item(), errors.max().item()
                step.samples, step.hits = len(x), int((errors < 1).sum())
                step.losses.append(step.loss)
                step.all_hits += step.hits
                for name, (every, call) in calls.items():
                    if step.number % every == 0:
                        results[name][step.number] = None
                        with contextlib.suppress(PeerDiedError):
                            results[name][step.number] = call()
                for name, (*_, truth) in TRUE.items():
                    truths[name][step.number] = truth(step)
        ending.enter_context(repeating_for_lost())  # `unequal` gathers the ranks' words
    return dict(results), dict(truths)


def outcome(takes_over):
    env = {"THINWIRE_BACKEND": "thinwire", "THINWIRE_HOSTS": "1"}
    env_of = [{"THINWIRE_HOST_ID": letter} for letter in "ab"]
    first, _ = run_processes(host, 2, takes_over, env=env, env_of=env_of, deadline=120)
    assert isinstance(first, tuple), first
    return first


@pytest.fixture(scope="module")
def after_takeover():
    return outcome(takes_over=True)


@pytest.mark.parametrize("name", TRUE)
def test_a_loss_a_steps_count_and_a_flag_stay_true(after_takeover, name):
    results, truths = (by_name[name] for by_name in after_takeover)
    assert None not in results.values()
    for number, result in results.items():
        if number > LOST_AT:
            assert result == pytest.approx(truths[number], rel=1e-6), number


@pytest.mark.parametrize("name", REFUSED | EVALUATIONS)
def test_any_other_number_is_refused_before_it_is_wrong(after_takeover, name):
    results = after_takeover[0][name]
    assert None not in [result for number, result in results.items() if number < LOST_AT]
    first_wrong = 20 if name == "a flag that changes" else min(x for x in results if x > LOST_AT)
    assert results[first_wrong] is None


def test_a_count_is_refused_if_the_lost_ranks_samples_stay_left_out():
    results, _ = outcome(takes_over=False)
    assert results["the samples"][LOST_AT - 1] == 32
    assert results["the samples"][LOST_AT] is None
    assert None not in results["the loss"].values()

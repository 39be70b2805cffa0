"""After a takeover, an exact step keeps DDP's size, whatever the script divides its loss by."""

import contextlib
import copy
import os

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from unequal_ranks import Rows, unequal, wrapped

import thinwire as tw
from thinwire.collectives._backend.estimates import repeating_for_lost
from thinwire.run._unedited.lost_hosts._sums import Sums
from thinwire.testing.processes import run_processes
from thinwire.wire._lost import Decider, allow_lost_hosts

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

BATCH, STEPS, LOST_AT = 32, 60, 40

UNEVEN, EVEN = (0.01, 0.03, 0.02), (0.01, 0.01, 0.01)
"""The ranks' seconds for a sample. Only unequal batches show before the takeover what a loss is."""


def summed(value):
    dist.all_reduce(total := torch.as_tensor(value).detach().clone())
    return total


def gathered_sum(value):
    parts = [torch.tensor(0) for _ in range(dist.get_world_size())]
    dist.all_gather(parts, torch.tensor(value))
    return sum(parts)


def by_constant(errors):
    return errors.sum() / (BATCH * 6)


def logged_before(errors):
    summed(loss := by_constant(errors))
    return loss


def counted_before(errors, loss=by_constant):
    summed(len(errors))
    return loss(errors)


LOSSES = {
    "a count": lambda x: x.sum() * dist.get_world_size() / summed(x.numel()),
    "a count as a float": lambda x: x.sum() / (summed(1.0 * x.numel()).item() / 2),
    "a gathered count": lambda x: x.sum() * dist.get_world_size() / gathered_sum(x.numel()),
    "a constant": by_constant,
    "a constant, beside a logged sum": logged_before,
    "a constant, beside a logged count": counted_before,
    "its own count, beside a logged one": lambda x: counted_before(x, torch.mean),
}


def host(rank, size, name, seconds):
    """For each step after the takeover, returns its distance from DDP's over the size of that, its
    logged loss over DDP's, and its logged samples."""
    allow_lost_hosts(Decider(lambda: True, lambda *_: None))
    dist.init_process_group("gloo")
    data = Rows(BATCH * size * STEPS)
    samplers = [DistributedSampler(data, size, other) for other in range(size)]
    rows = torch.tensor([list(sampler) for sampler in samplers]).split(BATCH, 1)
    steps = []
    with contextlib.ExitStack() as ending, unequal(seconds=seconds) as run:
        Sums(lambda: run.batches, lambda: False)
        model, optimizer = wrapped(run, lr=0.5)
        weight = model.module.layers[0].weight
        with tw.ddp_hook(model, method="auto", deadline=60):
            for step, (_, x, y) in enumerate(DataLoader(data, BATCH, sampler=samplers[rank])):
                if (rank, step) == (size - 1, LOST_AT):
                    os._exit(9)
                before = copy.deepcopy(model.module.layers)
                loss = LOSSES[name]((model(x) - y).square())
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                logged, samples = summed(loss) / size, summed(len(x))
                if step > LOST_AT:
                    _, x, y = data[rows[step].flatten()]
                    true_loss = (before(x) - y).square().mean()
                    ddps = 0.5 * torch.autograd.grad(true_loss, before[0].weight)[0]
                    distance = (before[0].weight - weight - ddps).norm() / ddps.norm()
                    steps.append((distance.item(), (logged / true_loss).item(), samples.item()))
        ending.enter_context(repeating_for_lost())  # `unequal` gathers the ranks' words
    return steps


@pytest.mark.parametrize(
    ("name", "size", "seconds", "steps_to_learn"),
    [
        ("a count", 2, EVEN, 0),
        ("a count as a float", 2, UNEVEN, 0),
        ("a gathered count", 3, UNEVEN, 0),
        ("a constant", 2, EVEN, 1),
        ("a constant, beside a logged sum", 2, UNEVEN, 0),
        ("a constant, beside a logged count", 2, UNEVEN, 0),
        ("its own count, beside a logged one", 2, EVEN, 1),
    ],
)
def test_a_summed_loss_keeps_its_size_when_it_is_divided_by(name, size, seconds, steps_to_learn):
    env = {"THINWIRE_BACKEND": "thinwire", "THINWIRE_HOSTS": "1"}
    env_of = [{"THINWIRE_HOST_ID": letter} for letter in "abc"[:size]]
    steps = run_processes(host, size, name, seconds, env=env, env_of=env_of, deadline=120)[0]
    assert isinstance(steps, list), steps
    for distance, loss, samples in steps[steps_to_learn:]:
        assert distance < 1e-12, steps
        assert (loss, samples) == (pytest.approx(1, abs=1e-12), BATCH * size), steps


def host_with_coupled_loss(rank, size):
    """The sizes of this rank's batches, and why it takes over no samples."""
    allow_lost_hosts(Decider(lambda: True, lambda *_: None))
    dist.init_process_group("gloo")
    data = Rows(BATCH * size * STEPS)
    sizes = set()
    with contextlib.ExitStack() as ending, unequal(seconds=EVEN) as run:
        model, optimizer = wrapped(run, lr=0.01)
        with tw.ddp_hook(model, method="auto", deadline=60):
            loader = DataLoader(data, BATCH, sampler=DistributedSampler(data))
            for step, (_, x, y) in enumerate(loader):
                if (rank, step) == (1, LOST_AT):
                    os._exit(9)
                (model(x) - y).square().mean(1).logsumexp(0).backward()
                optimizer.step()
                optimizer.zero_grad()
                sizes.add(len(x))
            reason = run.batches.why_no_takeover()
        ending.enter_context(repeating_for_lost())
    return sizes, reason


def test_a_survivors_batch_keeps_its_size_if_the_loss_couples_samples():
    env = {"THINWIRE_BACKEND": "thinwire", "THINWIRE_HOSTS": "1"}
    env_of = [{"THINWIRE_HOST_ID": letter} for letter in "ab"]
    outcome = run_processes(host_with_coupled_loss, 2, env=env, env_of=env_of, deadline=120)[0]
    assert outcome == ({BATCH}, "the loss couples the samples of a batch")

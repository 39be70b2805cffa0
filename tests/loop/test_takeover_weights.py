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
from thinwire._backend.estimates import repeating_for_lost
from thinwire.testing.processes import run_processes
from thinwire.wire._lost import Decider, allow_lost_hosts

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

BATCH, STEPS, LOST_AT = 32, 60, 30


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
    summed(errors.sum())
    return by_constant(errors)


def counted_before(errors):
    summed(len(errors))
    return by_constant(errors)


LOSSES = {
    "a count": lambda x: x.sum() * dist.get_world_size() / summed(x.numel()),
    "a count as a float": lambda x: x.sum() / (summed(1.0 * x.numel()).item() / 2),
    "a gathered count": lambda x: x.sum() * dist.get_world_size() / gathered_sum(x.numel()),
    "weights": lambda x: x.sum() * 2 / 1024 / summed(x.numel() / 1024),
    "a constant": by_constant,
    "a constant, beside a logged sum": logged_before,
    "a constant, beside a logged count": counted_before,
}


def host(rank, size, name):
    """Returns the distance of each step after the takeover from DDP's, over the size of that."""
    allow_lost_hosts(Decider(lambda: True, lambda *_: None))
    dist.init_process_group("gloo")
    data = Rows(BATCH * size * STEPS)
    samplers = [DistributedSampler(data, size, other) for other in range(size)]
    rows = torch.tensor([list(sampler) for sampler in samplers]).split(BATCH, 1)
    distances = []
    with contextlib.ExitStack() as ending, unequal() as run:
        model, optimizer = wrapped(run, lr=0.5)
        weight = model.module.layers[0].weight
        with tw.ddp_hook(model, method="auto", deadline=60):
            for step, (_, x, y) in enumerate(DataLoader(data, BATCH, sampler=samplers[rank])):
                if (rank, step) == (size - 1, LOST_AT):
                    os._exit(9)
                before = copy.deepcopy(model.module.layers)
                LOSSES[name]((model(x) - y).square()).backward()
                optimizer.step()
                optimizer.zero_grad()
                summed(len(x))  # for a log
                if step > LOST_AT + 1:
                    _, x, y = data[rows[step].flatten()]
                    (before(x) - y).square().mean().backward()
                    ddps = 0.5 * before[0].weight.grad
                    error = before[0].weight - weight - ddps
                    distances.append((error.norm() / ddps.norm()).item())
        ending.enter_context(repeating_for_lost())  # `unequal` gathers the ranks' words
    return distances


@pytest.mark.parametrize(
    ("name", "size", "steps_to_learn"),
    [
        ("a count", 2, 0),
        ("a count as a float", 2, 0),
        ("a gathered count", 3, 0),
        ("weights", 2, 10),
        ("a constant", 2, 0),
        ("a constant, beside a logged sum", 2, 0),
        ("a constant, beside a logged count", 2, 10),
    ],
)
def test_a_summed_loss_keeps_its_size_when_it_is_divided_by(name, size, steps_to_learn):
    env = {"THINWIRE_BACKEND": "thinwire", "THINWIRE_HOSTS": "1"}
    env_of = [{"THINWIRE_HOST_ID": letter} for letter in "abc"[:size]]
    distances = run_processes(host, size, name, env=env, env_of=env_of, deadline=120)[0]
    assert isinstance(distances, list), distances
    assert max(distances[steps_to_learn:]) < 1e-12, distances

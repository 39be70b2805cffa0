"""Unequal batches over NCCL: what fits a GPU under DDP still fits."""

import contextlib
import os
import warnings

import pytest
import torch
import torch.distributed as dist
from gpus import become_host, take_workspaces
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from unequal_ranks import unequal

import thinwire as tw
from thinwire.collectives._backend.estimates import repeating_for_lost
from thinwire.run._unedited.lost_hosts._sums import Sums
from thinwire.testing.processes import run_processes
from thinwire.wire._lost import Decider, allow_lost_hosts

pytestmark = pytest.mark.device(gpus=2)

BATCH, STEPS = 16, 24
LONGEST = 64
SAMPLE = LONGEST * 16384 * 4
"""The bytes that the longest sample holds for its backward pass: 4 MiB."""


class Holding(torch.autograd.Function):
    """Takes a large model's memory for each token, without its arithmetic."""

    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x.new_empty(len(x), x.shape[1], 16384))
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient


class Net(nn.Sequential):
    def __init__(self, run):
        super().__init__(nn.Linear(4, 4), nn.Linear(4, 4))
        self.compute = run.compute

    def forward(self, x):
        self.compute(len(x))
        return self[1](Holding.apply(self[0](x)).mean(1))


def limit_memory(samples):
    """Leave this process room for so many of the longest samples."""
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    total = torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory
    room = torch.cuda.memory_reserved() + samples * SAMPLE + (6 << 20)
    torch.cuda.set_per_process_memory_fraction(room / total)


def trained(rooms, vary):
    """This rank's batch sizes, and rank 0's words. With `vary`, the longest samples come last."""
    rank = dist.get_rank()
    data = torch.randn(2 * BATCH * STEPS, LONGEST, 4, generator=torch.Generator().manual_seed(0))
    with unequal() as run:
        model = DistributedDataParallel(Net(run).cuda())
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        sizes = []
        limit_memory(rooms[rank])
        with tw.ddp_hook(model, method="auto"):
            for step, x in enumerate(DataLoader(data, BATCH, sampler=DistributedSampler(data))):
                length = 4 + step % 3 if vary and step < STEPS - 2 else LONGEST
                loss = model(x[:, :length].cuda()).sub(1).square().mean()
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                dist.all_reduce(loss.detach())
                sizes.append(len(x))
        torch.cuda.set_per_process_memory_fraction(1.0)
    return sizes[-1], "no room" in run.told


CASES = {
    "constant shapes, and room": ((40, 17), False),
    "constant shapes, and some room": ((23, 17), False),
    "constant shapes, and a full GPU": ((16, 40), False),
    "varying shapes on equal GPUs": ((17, 17), True),
    "varying shapes, and a larger GPU": ((24, 17), True),
}


def host(rank, size):
    warnings.simplefilter("ignore")
    become_host(rank)
    take_workspaces()
    dist.init_process_group("nccl")
    return {name: trained(*case) for name, case in CASES.items()}


def test_a_batch_grows_only_as_far_as_its_gpu_has_room():
    fast, slow = run_processes(host, 2, deadline=600)
    assert fast == {
        "constant shapes, and room": (24, False),
        "constant shapes, and some room": (20, False),
        "constant shapes, and a full GPU": (16, True),
        "varying shapes on equal GPUs": (16, True),
        "varying shapes, and a larger GPU": (20, False),
    }, (fast, slow)


def survivor(rank, size, room):
    """This rank's last batch size, and why it takes over no samples."""
    warnings.simplefilter("ignore")
    become_host(rank)
    take_workspaces()
    allow_lost_hosts(Decider(lambda: True, lambda *_: None))
    dist.init_process_group("gloo")
    data = torch.randn(2 * BATCH * STEPS, LONGEST, 4, generator=torch.Generator().manual_seed(0))
    with contextlib.ExitStack() as ending, unequal(seconds=(0.01, 0.01)) as run:
        model = DistributedDataParallel(Net(run).cuda())
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        Sums(lambda: run.batches, lambda: False)
        limit_memory(room)
        with tw.ddp_hook(model, method="auto"):
            for step, x in enumerate(DataLoader(data, BATCH, sampler=DistributedSampler(data))):
                if (rank, step) == (1, 12):
                    os._exit(9)
                (loss := model(x.cuda()).sub(1).square().mean()).backward()
                optimizer.step()
                optimizer.zero_grad()
                dist.all_reduce(total := loss.detach().clone())
            assert total == 2 * loss
            obstacle = run.batches.why_no_takeover()
        ending.enter_context(repeating_for_lost())  # `unequal` gathers the ranks' words
    return len(x), obstacle


@pytest.mark.parametrize(
    ("room", "expected"),
    [(48, (32, "")), (24, (16, "rank 0's GPU may have no room for a batch of 32"))],
)
def test_a_survivor_takes_over_samples_only_if_its_gpu_has_room(room, expected):
    env = {"THINWIRE_BACKEND": "thinwire", "THINWIRE_HOSTS": "1"}
    env_of = [{"THINWIRE_HOST_ID": letter} for letter in "ab"]
    assert run_processes(survivor, 2, room, env=env, env_of=env_of, deadline=600)[0] == expected

"""What a GPU has needed only in its warm-up, or doesn't tell, isn't taken for its room."""

import contextlib
import warnings

import pytest
import torch
import torch.distributed as dist
from gpus import become_host
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from unequal_ranks import unequal

import thinwire as tw
from thinwire.loop.core._running import running
from thinwire.loop.interface import Listener, observer
from thinwire.testing.processes import run_processes

pytestmark = pytest.mark.device(standin="4090:1:400,4090:1:400")

BATCH, STEPS = 16, 60


def fill_for_a_moment(part):
    torch.empty(int(part * torch.cuda.mem_get_info()[0]), dtype=torch.uint8, device="cuda")


class Net(nn.Linear):
    """Takes a workspace for each new shape, as cuDNN does. Each is larger than the one before."""

    def __init__(self, compute, empties):
        super().__init__(4, 4)
        self.compute = compute
        self.empties = empties
        self.shapes = set()

    def forward(self, x):
        if x.shape not in self.shapes and self.empties is not None:
            self.shapes.add(x.shape)
            fill_for_a_moment(0.8 + 0.02 * len(self.shapes))
            if self.empties:
                torch.cuda.empty_cache()
        if torch.is_grad_enabled():
            self.compute(len(x))
        return super().forward(x)


def last_size(empties=None, lacks=()):
    """Rank 1 gets slower after an evaluation. If its GPU lacks some functions, shapes vary."""
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats()
    data = torch.randn(2 * BATCH * STEPS, 8, 4, generator=torch.Generator().manual_seed(0))
    with pytest.MonkeyPatch.context() as patch, unequal(seconds=(0.01, 0.017)) as run:
        for name in lacks if dist.get_rank() else ():
            patch.delattr(torch.cuda, name)
        model = DistributedDataParallel(Net(run.compute, empties).cuda())
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with tw.ddp_hook(model, method="auto"):
            for step, x in enumerate(DataLoader(data, BATCH, sampler=DistributedSampler(data))):
                if step == 25:
                    with torch.no_grad():
                        model(data[:5].cuda())
                    run.seconds[1] = 0.03
                length = 4 + step % 3 if lacks else 8
                model(x[:, :length].cuda()).sub(1).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
    return len(x)


class Benchmarked(torch.autograd.Function):
    """Keeps a part of the free memory for its backward pass, which then tries a workspace."""

    @staticmethod
    def forward(ctx, x, part):
        ctx.kept = x.new_empty(int(part * torch.cuda.mem_get_info()[0]) // 4)
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        del ctx.kept
        torch.cuda.empty_cache()
        fill_for_a_moment(0.95)
        torch.cuda.empty_cache()
        return gradient, None


def place_of_common_model(activations):
    torch.cuda.empty_cache()
    torch.backends.cudnn.benchmark = True
    model = DistributedDataParallel(nn.Linear(1024, 1024).cuda())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with contextlib.ExitStack() as stack:
        stack.callback(observer.loss.listen(Listener.RESCUE, lambda _: None))  # as under `run`
        stack.enter_context(tw.ddp_hook(model, method="continuous", pace="equal"))
        Benchmarked.apply(model(torch.ones(1, 1024).cuda()), activations).sum().backward()
        optimizer.step()
        return running[0].worker.state.theta.device.type


def host(rank, size):
    warnings.simplefilter("ignore")
    become_host(rank)
    dist.init_process_group("nccl")
    counters = ("max_memory_allocated", "memory_allocated", "memory_reserved", "mem_get_info")
    return {
        "workspaces": last_size(empties=True),
        "cached workspaces": last_size(empties=False),
        "a Mac": last_size(lacks=counters),
        "no free memory": last_size(lacks=counters[-1:]),
        "common model": [place_of_common_model(activations) for activations in (0.0, 0.9)],
    }


@pytest.fixture(scope="module")
def fast_rank():
    outcomes = run_processes(host, 2, deadline=600)
    assert all(isinstance(outcome, dict) for outcome in outcomes), outcomes
    return outcomes[0]


@pytest.mark.parametrize("name", ["workspaces", "cached workspaces"])
def test_a_batch_grows_twice_although_each_new_shape_fills_the_gpu_once(fast_rank, name):
    assert fast_rank[name] == 24


@pytest.mark.parametrize("name", ["a Mac", "no free memory"])
def test_varying_shapes_dont_grow_beside_a_gpu_of_unknown_room(fast_rank, name):
    assert fast_rank[name] == BATCH


def test_the_common_model_leaves_the_gpu_for_activations_but_not_for_workspaces(fast_rank):
    assert fast_rank["common model"] == ["cuda", "cpu"]

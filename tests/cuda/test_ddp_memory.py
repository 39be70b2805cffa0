"""A muted DDP holds no buckets on the GPU, and exchanges gradients again after the hook."""

from __future__ import annotations

import gc
import warnings

import pytest
import torch
import torch.distributed as dist
from gpus import become_host, take_workspaces
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.testing.processes import run_processes

pytestmark = pytest.mark.device(gpus=2)

WIDTH, LAYERS = 128, 8
NUM_PARAMS = LAYERS * WIDTH * WIDTH


def fine_tuned(method):
    """Bytes of the GPU for each parameter at the peak of the training, and of an evaluation."""
    gc.collect()
    before = torch.cuda.memory_allocated()
    torch.manual_seed(0)
    net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    ddp = DistributedDataParallel(net.cuda())
    optimizer = torch.optim.AdamW(net.parameters(), foreach=False)
    hook = method and tw.ddp_hook(ddp, method=method, every=4)
    x = torch.full((2, WIDTH), 1.0 + dist.get_rank()).cuda()
    for step in range(6):
        if step == 2:  # DDP has built its buckets anew by now
            torch.cuda.reset_peak_memory_stats()
        ddp(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    training = torch.cuda.max_memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    with torch.no_grad():
        ddp.eval()(x)
    evaluating = torch.cuda.max_memory_allocated()
    if hook:
        hook.close()
    gradients = []
    for _ in range(3):
        optimizer.zero_grad()
        ddp.train()(x).square().mean().backward()
        gradients.append(net[0].weight.grad.cpu()[0].tolist())
    return (training - before) / NUM_PARAMS, (evaluating - before) / NUM_PARAMS, gradients


def host(rank, size, method):
    warnings.simplefilter("ignore")
    become_host(rank)
    take_workspaces()
    dist.init_process_group("nccl")
    return fine_tuned(method)


@pytest.fixture(scope="module")
def ranks():
    # Each way has its own processes, since NCCL's group keeps the tensors of its last collective.
    plain, local = (run_processes(host, 2, method, deadline=600) for method in (None, "localsgd"))
    assert all(isinstance(result, tuple) for result in plain + local), (plain, local)
    return [{None: a, "localsgd": b} for a, b in zip(plain, local, strict=True)]


def test_local_steps_hold_weights_gradients_and_adam_and_no_buckets(ranks):
    for result in ranks:
        local, plain = result["localsgd"][0], result[None][0]
        assert 16 <= local <= plain - 3, (local, plain)


def test_an_evaluation_inside_a_round_adds_no_copy_of_the_weights(ranks):
    assert [result["localsgd"][1] for result in ranks] == pytest.approx([16, 16], abs=0.6)


def test_ddp_averages_gradients_again_after_the_hook(ranks):
    first, second = (result["localsgd"][2] for result in ranks)
    assert first == second
    assert any(first[0])

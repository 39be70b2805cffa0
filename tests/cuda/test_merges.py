"""`auto` finds master weights on a GPU, and needs no memory for that."""

import gc

import odd_optimizers as odd
import pytest
import torch
import torch.distributed as dist
from fixed_measurements import auto_measures
from gpus import become_host
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.testing.processes import run_processes

pytestmark = pytest.mark.device(gpus=2)


def trained(make, exchange):
    """The method, the weights before the end, and the bytes that are in use then and at most."""
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    torch.manual_seed(0)
    net = nn.Linear(255, 256).to("cuda", torch.bfloat16)
    ddp = DistributedDataParallel(net)
    optimizer = make(net.parameters())
    torch.manual_seed(dist.get_rank())
    with auto_measures(exchange), tw.ddp_hook(ddp, method="auto") as hook:
        for _ in range(10):
            optimizer.zero_grad()
            ddp(torch.randn(4, 255).to(net.weight)).square().mean().backward()
            optimizer.step()
        memory = torch.cuda.memory_allocated(), torch.cuda.max_memory_allocated()
        return type(hook.method).__name__, net.weight.detach().cpu(), memory


def host(rank, size):
    become_host(rank)
    dist.init_process_group("nccl")
    cases = [(odd.Masters, 0.0), (odd.Masters, 20.0), (odd.Kahan, 20.0)]
    return [trained(*case) for case in cases]


def test_masters_of_bf16_keep_the_bits_and_the_memory_of_exact_steps():
    ranks = run_processes(host, 2, deadline=180)
    assert all(isinstance(runs, list) for runs in ranks), ranks
    for exact, probed, keeping in ranks:
        assert [exact[0], probed[0], keeping[0]] == ["SSGD", "SSGD", "Continuous"]
        assert probed[1].equal(ranks[0][0][1])
        assert probed[2] == exact[2]

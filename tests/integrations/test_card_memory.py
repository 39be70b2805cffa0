"""A muted DDP holds no buckets on the card, and exchanges gradients again after the hook."""

from __future__ import annotations

import gc
import warnings

import pytest
import torch
import torch.distributed as dist
from simulated_card import needs_card, simulate_card
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.testing.processes import run_processes

pytestmark = [pytest.mark.distributed, pytest.mark.slow, needs_card]

WIDTH, LAYERS = 128, 8
NUM_PARAMS = LAYERS * WIDTH * WIDTH


def fine_tuned(card, method):
    """Bytes of the card for each parameter at the peak of the training, and of an evaluation."""
    gc.collect()
    before = card.allocated
    torch.manual_seed(0)
    net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    ddp = DistributedDataParallel(net.to(card.device))
    optimizer = torch.optim.AdamW(net.parameters(), foreach=False)
    hook = method and tw.ddp_hook(ddp, method=method, every=4)
    x = torch.full((2, WIDTH), 1.0 + dist.get_rank()).to(card.device)
    for step in range(6):
        if step == 2:  # DDP has built its buckets anew by now
            card.restart()
        ddp(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    training = card.peak
    card.restart()
    with torch.no_grad():
        ddp.eval()(x)
    evaluating = card.peak
    if hook:
        hook.close()
    gradients = []
    for _ in range(3):
        optimizer.zero_grad()
        ddp.train()(x).square().mean().backward()
        gradients.append(net[0].weight.grad.cpu()[0].tolist())
    return (training - before) / NUM_PARAMS, (evaluating - before) / NUM_PARAMS, gradients


def both_ways(rank, size):
    warnings.simplefilter("ignore")
    card = simulate_card()
    dist.init_process_group("nccl")
    return {method: fine_tuned(card, method) for method in (None, "localsgd")}


@pytest.fixture(scope="module")
def ranks():
    results = run_processes(both_ways, 2, deadline=300)
    assert all(isinstance(result, dict) for result in results), results
    return results


def test_local_steps_hold_weights_gradients_and_adam_and_no_buckets(ranks):
    for result in ranks:
        local, plain = result["localsgd"][0], result[None][0]
        assert 16 <= local <= plain - 3, (local, plain)


def test_an_evaluation_inside_a_round_adds_one_copy_of_the_weights(ranks):
    assert [result["localsgd"][1] for result in ranks] == pytest.approx([20, 20], abs=0.6)


def test_ddp_averages_gradients_again_after_the_hook(ranks):
    first, second = (result["localsgd"][2] for result in ranks)
    assert first == second
    assert any(first[0])

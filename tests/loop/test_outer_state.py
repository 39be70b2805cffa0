"""Outer state in host memory, beside parameters on a simulated accelerator; two real ranks."""

from __future__ import annotations

import gc

import pytest
import torch
from simulated_accelerator import simulate_accelerator
from torch import nn

import thinwire as tw
from thinwire._base.flat import digest
from thinwire.run.settings import MethodSpec
from thinwire.testing.processes import run_processes

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

STREAMING = "streaming:every=2:fragments=2", "streaming:every=2:fragments=2:merge=keep"
EQUAL = [
    "diloco:every=2",
    "diloco:every=2:site_every=1:site_size=2",
    "localsgd:every=2:up=int8",
    "sparseloco:every=2",
    "slowmo:every=2",
    *STREAMING,
]
PACED = ["diloco:every=2:pace=speed", "sparseloco:every=2:pace=speed"]


def build(device, width=12, depth=3, dtype=torch.float32):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(depth)))
    return model.to(device, dtype), torch.optim.AdamW(model.parameters(), foreach=False)


def distribute(model, optimizer, method):
    return tw.distribute(model, optimizer, method=MethodSpec.parse(method).build())


def train(model, optimizer, steps):
    for step in steps:
        torch.manual_seed(2 * step + tw.rank())
        optimizer.zero_grad()
        model(torch.randn(2, model[0].in_features).to(model[0].weight)).sum().backward()
        optimizer.step()
    return [digest(p) for p in model.parameters()]


def peak(accelerator, method):
    """Device bytes a parameter over a whole run, of a model that travels in pieces."""
    gc.collect()
    accelerator.restart()
    idle, (model, optimizer) = accelerator.allocated, build(accelerator.device, 650, 20)
    with distribute(model, optimizer, method):
        for steps in tw.rounds(2):
            digests = train(model, optimizer, steps)
    return (accelerator.peak - idle) / (20 * 650**2), digests


def thawed(device, method, resume):
    """A layer joins while a fragment is under way; later the run may start from a state dict."""
    model, optimizer = build(device)
    model[0].requires_grad_(False)
    with distribute(model, optimizer, method):
        train(model, optimizer, range(3))
        model[0].requires_grad_(True)
        train(model, optimizer, range(3, 5))
        if not resume:
            return train(model, optimizer, range(5, 8))
        weights, state = {k: v.cpu() for k, v in model.state_dict().items()}, tw.state_dict()
    with distribute(model, optimizer, method):
        model.load_state_dict(weights)
        tw.load_state_dict(state)
        return train(model, optimizer, range(5, 8))


def frozen(rank, method, dtype):
    """Layer 1 is frozen on all ranks inside a round, layer 2 on rank 0 alone."""
    model, optimizer = build("cpu", dtype=dtype)
    with distribute(model, optimizer, method):
        train(model, optimizer, range(3))
        model[1].requires_grad_(False)
        model[2].requires_grad_(rank > 0)
        return train(model, optimizer, [3]), train(model, optimizer, range(4, 10))


def program(rank, size):
    accelerator = simulate_accelerator()
    found = {("peak", method): peak(accelerator, method) for method in EQUAL + PACED}
    for method in EQUAL:
        found["thawed", method] = (
            thawed("cpu", method, False),
            thawed(accelerator.device, method, True),
        )
        for dtype in (torch.float32, torch.bfloat16):
            found[dtype, method] = frozen(rank, method, dtype)
    return found


@pytest.fixture(scope="module")
def ranks():
    if torch.__version__ < "2.14":
        pytest.skip("this torch can't have a simulated accelerator")
    found = run_processes(program, 2, env={"OMP_NUM_THREADS": "1"}, deadline=400)
    assert all(isinstance(each, dict) for each in found), found
    return found


@pytest.mark.parametrize("method", EQUAL + PACED)
def test_adamw_needs_at_most_17_bytes_of_device_memory_a_parameter(ranks, method):
    peaks, digests = zip(*(found["peak", method] for found in ranks), strict=True)
    assert 16 <= min(peaks) <= max(peaks) <= 17
    assert digests[0] == digests[1] or method in STREAMING


@pytest.mark.parametrize("method", EQUAL)
def test_a_thaw_and_a_resume_on_a_device_give_the_bits_of_one_run_on_the_cpu(ranks, method):
    for found in ranks:
        on_cpu, resumed_on_device = found["thawed", method]
        assert resumed_on_device == on_cpu


@pytest.mark.parametrize("method", EQUAL)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_frozen_layer_stays_and_replicas_agree_whoever_freezes(ranks, method, dtype):
    before, after = ranks[1][dtype, method]
    assert [a == b for a, b in zip(before, after, strict=True)] == [False, True, False]
    assert after == ranks[0][dtype, method][1] or method in STREAMING

"""Models on a simulated accelerator: the bits of a training on the CPU, and little to copy."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from class_defaults import pinned
from simulated_accelerator import SimulatedAccelerator, simulate_accelerator
from torch import nn

import thinwire as tw
from thinwire._base.flat import digest
from thinwire.testing.processes import run_processes

METHODS: dict[str, dict[str, Any]] = {
    "ssgd": {},
    "topk": {"density": 0.01},
    "gtopk": {"density": 0.01},
    "oktopk": {"density": 0.01},
    "dgc": {"density": 0.01},
    "lags": {"density": 0.01, "dense_below": 50},
    "wfbp": {},
    "bytescheduler": {},
    "powersgd": {"rank": 1},
    "qsgd": {"bits": 2},
    "diloco": {"every": 2},
    "streaming": {"every": 2, "fragments": 2},
    "sparseloco": {"every": 2},
    "demo": {},
    "localsgd": {"every": 2},
}
NUMEL = 30 * 100 + 100 * 40
SPARSE = ("topk", "gtopk", "dgc", "lags", "powersgd", "qsgd")


def train(rank: int, method: str, accelerator: SimulatedAccelerator | None) -> tuple[Any, ...]:
    """The parameters' digest, and of the last two steps the bytes that came from the device and
    those that were sent."""
    device = accelerator.device if accelerator else torch.device("cpu")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(30, 100, bias=False), nn.Tanh(), nn.Linear(100, 40, bias=False))
    model.to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    generator = torch.Generator().manual_seed(rank)
    before = after = (0, 0)
    with tw.distribute(model, optimizer, method=method, **pinned(method, METHODS[method])):
        for step in range(5):
            if step == 3 and accelerator:
                before = accelerator.to_host, tw.stats().sent
            x = torch.randn(8, 30, generator=generator).to(device)
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        if accelerator:
            after = accelerator.to_host, tw.stats().sent
    params = torch.cat([p.detach().cpu().reshape(-1) for p in model.parameters()])
    return digest(params), after[0] - before[0], after[1] - before[1]


def program(rank: int, size: int) -> dict[str, Any]:
    accelerator = simulate_accelerator()
    return {
        method: (train(rank, method, None)[0], *train(rank, method, accelerator))
        for method in METHODS
    }


@pytest.fixture(scope="module")
def ranks() -> list[Any]:
    if torch.__version__ < "2.14":
        pytest.skip("this torch can't have a simulated accelerator")
    return run_processes(program, 2, env={"OMP_NUM_THREADS": "1"}, deadline=120)


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.support("The model", "on an accelerator, with every method", "works")
def test_a_model_on_an_accelerator_gets_the_bits_of_one_on_the_cpu(method: str, ranks: list[Any]):
    on_cpu, on_device, *_ = ranks[0][method]
    assert on_device == on_cpu
    assert ranks[1][method][:2] == ranks[0][method][:2]


@pytest.mark.slow
@pytest.mark.distributed
def test_only_what_travels_leaves_the_device(ranks: list[Any]):
    crossed = {method: ranks[0][method][2:] for method in METHODS}
    assert 2 * 4 * NUMEL <= crossed["ssgd"][0] < 2 * 4 * NUMEL + 100
    # oktopk lacks here: while its memory grows, more than it sends lies above the last threshold.
    for method in SPARSE:
        from_device, sent = crossed[method]
        assert from_device < 2 * sent < 2 * NUMEL, (method, crossed)

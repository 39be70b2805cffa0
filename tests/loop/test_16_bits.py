"""Gradients in 16 bits in an own loop and on DDP's buckets, beside PyTorch's hook."""

from __future__ import annotations

import contextlib
import os
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.loop.hooks._buckets import DDPHook
from thinwire.testing.processes import run_processes

pytestmark = pytest.mark.distributed

WAYS = [(inside, name) for inside in (False, True) for name in ("ssgd", "ddp")]
"""Whether inside DistributedDataParallel, and the method."""


def inputs(rank: int) -> torch.Tensor:
    return torch.randn(1, 3000, generator=torch.Generator().manual_seed(rank))


def step(x: torch.Tensor, inside: bool, name: str, compress: str, **how: Any) -> dict[str, Any]:
    """One step from zero at a rate of 1. The gradient is `x`, so the weights show its mean."""
    model = nn.Linear(3000, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    scaler = torch.GradScaler("cpu", enabled=how.get("scaled", False))
    net = DistributedDataParallel(model) if inside else model
    if name == "torch":
        net.register_comm_hook(None, fp16_compress_hook)
        running = contextlib.nullcontext()
    elif inside:
        running = tw.ddp_hook(net, method=name, compress=compress, optimizer=optimizer)
    else:
        running = tw.distribute(model, optimizer, method=name, compress=compress)
    with running as hook:
        scaler.scale(net(x).sum()).backward()
        if "clip" in how:
            nn.utils.clip_grad_norm_(model.parameters(), how["clip"])
        scaler.step(optimizer)
        scaler.update()
        sent = 0 if hook is None else hook.comm.meter.sent if inside else tw.stats().sent
    return {
        "mean": (-model.weight.detach()).tolist(),
        "sent": sent,
        "scale": scaler.get_scale(),
        "buckets": isinstance(hook, DDPHook),
    }


def program(rank: int, size: int) -> dict[Any, Any]:
    torch.set_num_threads(1)
    store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    dist.init_process_group("gloo", store=dist.PrefixStore("16", store), rank=rank, world_size=size)
    x = inputs(rank)
    found: dict[Any, Any] = {"torch": step(1e6 * x, True, "torch", "")}
    for way in WAYS:
        found["bf16", way] = step(x, *way, "bf16")
        found["large", way] = step(1e6 * x, *way, "fp16")
        found["clipped", way] = step(x, *way, "fp16", clip=1.0)
        found["scaled", way] = step(x, *way, "fp16", scaled=True)
        found["overflow", way] = step(1e36**rank * x, *way, "fp16", scaled=True)
    dist.destroy_process_group()
    return found


@pytest.fixture(scope="module")
def found() -> dict[Any, Any]:
    first, second = run_processes(program, 2)
    assert isinstance(first, dict), first
    for key in first.keys() - {"torch"}:
        assert first[key]["mean"] == second[key]["mean"], key
    return first


def assert_near(found: dict[str, Any], wanted: torch.Tensor) -> None:
    error = 2.0**-10 * float(wanted.abs().max())
    torch.testing.assert_close(torch.tensor(found["mean"]), wanted, rtol=0, atol=error)


MEAN = (inputs(0) + inputs(1)) / 2


@pytest.mark.parametrize("way", WAYS)
def test_bfloat16_gives_the_mean_of_the_rounded_gradients_for_half_the_bytes(found, way):
    wanted = (inputs(0).bfloat16().float() + inputs(1).bfloat16().float()) / 2
    assert found["bf16", way]["mean"] == wanted.tolist()
    assert 2 * 3000 < found["bf16", way]["sent"] < 2.5 * 3000
    assert found["bf16", way]["buckets"] == way[0]


@pytest.mark.parametrize("way", WAYS)
def test_float16_is_right_where_pytorchs_hook_overflows(found, way):
    assert not torch.tensor(found["torch"]["mean"]).isfinite().all()
    assert_near(found["large", way], 1e6 * MEAN)


@pytest.mark.parametrize("way", WAYS)
def test_clipping_acts_on_the_mean(found, way):
    assert_near(found["clipped", way], MEAN / MEAN.norm())


@pytest.mark.parametrize("way", WAYS)
def test_a_scaler_skips_a_step_only_if_a_ranks_own_gradient_overflows(found, way):
    assert_near(found["scaled", way], MEAN)
    assert not torch.tensor(found["overflow", way]["mean"]).any()
    assert (found["scaled", way]["scale"], found["overflow", way]["scale"]) == (2**16, 2**15)

"""Plain loops under share, CUDA and mixed precision end with the weights of `python`.

Delayed gradients, the frameworks and `--coded` have their tests for CUDA in tests/share.
"""

import json
import subprocess
import sys

import pytest
import torch

pytestmark = pytest.mark.device

# It ends before the steps that time the first host alone, whose number depends on the load.
LOOP = """
def train(dtype, samples, calls=1, steps=6, workers=0):
    net = nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.SiLU(), nn.Flatten(),
        nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 3))
    track(net.to("cuda", memory_format=torch.channels_last))
    optimizer = torch.optim.SGD(net.parameters(), 0.02 / calls, 0.9, fused=True)
    # The scale grows so much that the fourth step overflows. The first host repeats it alone.
    scaler = torch.GradScaler("cuda", 256.0, 2.0**20, 2.0**-19, 3, enabled=dtype == torch.float16)
    images = torch.randn(steps * calls * samples, 3, 6, 6)
    loader = torch.utils.data.DataLoader(images, samples, pin_memory=True, num_workers=workers)
    for call, x in enumerate(loader, 1):
        x = x.cuda(non_blocking=True)
        with torch.autocast("cuda", dtype, enabled=dtype is not None):
            loss = (net(x) - x[:, :, 2, 2]).square().mean()
        scaler.scale(loss).backward()
        if call % calls == 0:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    assert scaler.get_scale() == (512 if dtype == torch.float16 else 1)
    return net
"""

# A split batch rounds each host's part of a gradient, and `python` only their sum.
TOLERANCES = {None: 1e-4, torch.float16: 2e-3, torch.bfloat16: 2e-2}

both_links = pytest.mark.parametrize("local", [False, True], ids=["sockets", "shared memory"])


@pytest.fixture(autouse=True)
def late_copies(monkeypatch):
    """On the stand-in, whoever doesn't wait for a copy then reads old values."""
    monkeypatch.setenv("STANDIN_COPY_MS", "2")


@both_links
@pytest.mark.parametrize("dtype", TOLERANCES, ids=str)
def test_split_batches(gpu_share, dtype, local):
    result = gpu_share(LOOP, f"train({dtype}, samples=16)", local=local)
    assert result.part() > 0.2, result.output
    assert result.error < TOLERANCES[dtype]


@both_links
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16], ids=str)
def test_alternating_batches(gpu_share, dtype, local):
    result = gpu_share(LOOP, f"train({dtype}, samples=1, calls=3)", local=local)
    assert result.part() > 0.2, result.output
    assert result.error < TOLERANCES[dtype]


def test_three_hosts_with_quantized_weights_and_gradients(gpu_share):
    result = gpu_share(LOOP, "train(torch.float16, samples=24)", parts=(1, 1, 1), bits=8)
    assert min(result.part("bob"), result.part("carol")) > 0.1, result.output
    assert result.error < 0.02


SCRIPT = f"""
import sys, torch
from torch import nn
def save(net, name):
    torch.save(torch.cat([x.detach().flatten() for x in net.parameters()]).cpu(), name)
track = lambda net: save(net, "start.pt")
{LOOP}
if __name__ == "__main__":
    torch.manual_seed(0)
    save(train(torch.float16, samples=16, workers=1), sys.argv[1])
"""


@pytest.mark.device(gpus=2)
def test_the_command_finds_and_uses_all_gpus(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    subprocess.run([sys.executable, "train.py", "alone.pt"], check=True)
    flags = ["--devices", "all", "--parts", "1:1", "--listen", "127.0.0.1:0", "--out", "record"]
    command = [sys.executable, "-m", "thinwire", "share", *flags, "train.py", "shared.pt"]
    subprocess.run(command, check=True)
    start, alone, shared = (torch.load(f"{name}.pt") for name in ("start", "alone", "shared"))
    assert (shared - alone).norm() < TOLERANCES[torch.float16] * (alone - start).norm()
    assert json.loads((tmp_path / "record/share.json").read_text())["parts"]["cuda:1"] > 0.2

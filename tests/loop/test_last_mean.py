"""After signs, a script's last mean takes at most one dense round, and has the exact one's loss."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from thinwire.cluster import Cluster, Node, cluster_to_toml

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

NUMEL, DENSE_ROUND = 256 * 257, 8.0
"""A step takes a second, and a round in 4 bits so many."""

SCRIPT = """
import gc, json, torch
import torch.distributed as dist
import thinwire as tw
from thinwire.loop.core._running import running
from thinwire.wire.base import Work

dist.init_process_group("gloo")
torch.manual_seed(0)
TEACHER, HELD_OUT = torch.randn(256, 256) / 16, torch.randn(2, 4096, 256)


def loss_of(weight, bias, x, noise):
    return (x @ weight.T + bias - x @ TEACHER - noise).square().mean()


def train(rate, steps=120):
    torch.manual_seed(0)
    net = torch.nn.Linear(256, 256)
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(net.parameters(), 4.0)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda done: rate(done / steps))
    hook = tw.ddp_hook(model, method="continuous")
    torch.manual_seed(1 + tw.rank())
    tensors = []
    for step in range(steps):
        if step in (40, steps - 1):
            tensors.append(sum(type(x) is torch.Tensor for x in gc.get_objects()))
        x, noise = torch.randn(2, 256, 256)
        (model(x) - x @ TEACHER - noise).square().mean().backward()
        comm = running[0].comm
        comm.spend(Work(elapsed=1.0))
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    own, last_step = running[0].worker.params.clone(), comm.now()
    dist.barrier()  # a simulated rank can't fetch the mean alone
    torch.save(net.state_dict(), f"{tw.rank()}.pt")
    hook.close()
    seconds = comm.now() - last_step
    dist.all_reduce(own.div_(2))
    saved = torch.load(f"{tw.rank()}.pt")
    mean = own[:-256].view(256, 256), own[-256:]
    above = loss_of(*saved.values(), *HELD_OUT) / loss_of(*mean, *HELD_OUT) - 1
    found = {"seconds": seconds, "above": above.item(), "new tensors": tensors[1] - tensors[0]}
    return found | {"is_kept": saved["weight"].equal(net.weight)}


found = {"decays": train(lambda done: (1 - done) ** 2), "constant": train(lambda done: 1.0)}
json.dump(found, open(f"found-{tw.rank()}.json", "w"))
"""


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    folder, rate = tmp_path_factory.mktemp("last"), NUMEL / 2 / DENSE_ROUND
    alike = {"flops": 1e12, "memory_rate": 1e12, "egress": rate, "ingress": rate}
    nodes = tuple(Node(name=name, **alike) for name in "ab")
    cluster = Cluster(name="two", nodes=nodes, default_latency=0.025)
    (folder / "two.toml").write_text(cluster_to_toml(cluster), encoding="utf-8")
    (folder / "t.py").write_text(SCRIPT, encoding="utf-8")
    command = [sys.executable, "-m", "thinwire", "simulate", "two.toml", "t.py"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads((folder / "found-0.json").read_text())


def test_no_step_leaves_a_tensor_behind(found):
    """`_base/ring.py` says what that would cost."""
    assert found["decays"]["new tensors"] < 40


def test_a_rate_that_has_decayed_leaves_nothing_to_send(found):
    assert found["decays"]["seconds"] < DENSE_ROUND / 2


def test_a_constant_rate_takes_one_dense_round_for_the_file_and_the_end(found):
    assert DENSE_ROUND < found["constant"]["seconds"] < 1.5 * DENSE_ROUND


@pytest.mark.parametrize("rate", ["decays", "constant"])
def test_the_saved_model_is_the_final_one_and_has_the_exact_means_loss(found, rate):
    assert found[rate]["is_kept"]
    assert found[rate]["above"] < 0.001

"""Split scripts as they are started: simulated, on a card, and killed."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from split_models import run_ranks, save_family

from thinwire.errors import PeerDiedError
from thinwire.testing.processes import Ended
from thinwire.wire import Packet

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
pytestmark = [pytest.mark.slow, pytest.mark.distributed]

HOUSE = Path(__file__).parents[2]

LOOP = """
import torch, thinwire as tw
model = tw.split_pretrained("base", tokens=64, full=True).train()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(3):
    for _ in range(16):
        ids = torch.full((1, 64), 5 + step)
        model(ids, labels=ids).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
if tw.rank() == 0:
    print("generated", model.generate(ids[:, :2], max_new_tokens=2).shape[1])
    model.save_pretrained("trained")
"""
CLUSTER = """
schema = 1
name = "uneven"
latency = "10 ms"
[defaults]
link = "100 Mbit/s"
memory_rate = "10 GB/s"
[[nodes]]
name = "slow"
flops = "0.04 GFLOP/s"
[[nodes]]
name = "fast"
flops = "0.08 GFLOP/s"
"""


@pytest.mark.usefixtures("frameworks")
def test_a_simulated_loop_keeps_uneven_ranks_busy_and_rank_0_may_end_alone(tmp_path):
    save_family("llama", tmp_path / "base")
    (tmp_path / "train.py").write_text(LOOP)
    (tmp_path / "uneven.toml").write_text(CLUSTER)
    command = [sys.executable, "-m", "thinwire", "simulate", "uneven.toml", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=600)
    printed = done.stdout + done.stderr
    assert done.returncode == 0, printed
    assert "cuts=[3]" in printed
    assert "2 ranks, 3 steps" in printed
    busy = [int(share) for share in re.findall(r"computed (\d+)%", printed)]
    assert min(busy) > 80, printed  # without overlap they would add up to 100
    assert "generated 4" in printed
    transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "trained")


def on_a_card_until_killed(rank, size, folder):
    from simulated_accelerator import simulate_accelerator

    from thinwire.errors import InputError
    from thinwire.run.split import split_pretrained

    sys.path.append(str(HOUSE / "benchmarks"))
    from devices._accelerator_split import errors_of

    card = simulate_accelerator()
    found = errors_of(folder, card.device, ["float32", "4 bits at the cut"], use_kernels=False)
    found["to the host"] = card.to_host
    model, ids = split_pretrained(folder, device_map="cpu"), torch.ones(1, 4, dtype=torch.long)
    model(ids, labels=ids).loss.backward()
    if rank == 0:
        with pytest.raises(InputError) as alone:
            model(ids)
        found["alone"] = str(alone.value)
        model._split.channel.comm.post(1, Packet(()), "seen")
        with pytest.raises(PeerDiedError) as death:
            model(ids)
        return found | {"death": str(death.value)}
    model._split.channel.post(0, "joining", [99, "generate"])
    model._split.channel.comm.wait(0, "seen")
    os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.skipif(torch.__version__ < "2.11", reason="this torch can't simulate an accelerator")
def test_a_card_has_the_same_gradients_and_a_dead_or_straying_rank_is_named(tmp_path):
    found, killed = run_ranks(on_a_card_until_killed, 2, save_family("llama", tmp_path))
    assert killed == Ended(-signal.SIGKILL)
    assert found["to the host"] > 0
    assert found["float32"] == 0
    assert 0 < found["4 bits at the cut"] < 0.3
    assert "but rank 1 is at generate" in found["alone"]
    assert "rank 1" in found["death"]

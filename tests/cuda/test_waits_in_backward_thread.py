"""On a GPU the backward pass has a thread of its own, whose collectives are waits like others."""

import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.device(gpus=2)

SCRIPT = """
import time, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
dist.init_process_group("nccl")
rank = dist.get_rank()
torch.cuda.set_device(rank)
def work_and_meet(seconds):
    time.sleep(seconds[rank])
    dist.all_reduce(total := torch.ones((), device="cuda"))
    total.item()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).cuda())
optimizer = torch.optim.SGD(model.parameters(), 0.01)
rows = torch.randn(16 * 12, 4)
for x in DataLoader(rows, 8, sampler=DistributedSampler(rows)):
    output = model(x.cuda())
    work_and_meet([0.1, 0])
    output.register_hook(lambda _: work_and_meet([0, 0.4]))
    output.square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
"""


def test_a_rank_that_waits_in_the_backward_pass_is_not_called_the_slower_one(tmp_path):
    """With that wait, rank 0 would seem to need 0.5 s for a step, and rank 1 only 0.4 s."""
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "thinwire", "run", "--processes", "2", "--verbose", "train.py"]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=240)
    assert run.returncode == 0, run.stderr
    line = re.search(r"rank (\d) needs ([\d.]+) times as long", run.stderr)
    assert line, run.stderr
    assert line[1] == "1"
    assert float(line[2]) > 2

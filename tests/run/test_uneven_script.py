"""An unedited DDP script on a simulated cluster whose first machine is three times as fast."""

import subprocess
import sys

import pytest

from thinwire.report import read_record

CLUSTER = """
schema = 1
name = "two"
latency = "20 ms"
nodes = [
    {name = "a", link = "1 Gbit/s", flops = "3 MFLOP/s", memory_rate = "8 GB/s"},
    {name = "b", link = "1 Gbit/s", flops = "1 MFLOP/s", memory_rate = "8 GB/s"},
]
"""

SCRIPT = """
import torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
dist.init_process_group("gloo")
torch.manual_seed(0)
rows = torch.randn(6400, 64)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
loader = DataLoader(rows, 64, sampler=DistributedSampler(rows))
for epoch in range(2):
    for x in loader:
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()
    dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.distributed
def test_ashl_adsp_and_auto_end_sooner_than_the_fast_machine_alone(tmp_path, capfd):
    (tmp_path / "two.toml").write_text(CLUSTER)
    (tmp_path / "train.py").write_text(SCRIPT)
    words = ["compare", "two.toml", "--methods", "alone,ashl,adsp,auto", "--out", "out", "train.py"]
    subprocess.run([sys.executable, "-m", "thinwire", *words], cwd=tmp_path, check=True)
    alone, *others = (run.end.time for run in read_record(tmp_path / "out").runs)
    assert [0.75 < seconds / alone < 0.9 for seconds in others] == [True] * 3, (alone, others)
    assert "slow link" not in capfd.readouterr().out


@pytest.mark.slow
@pytest.mark.distributed
def test_a_bare_name_gets_sparse_traffic_on_a_slow_link(tmp_path, capfd):
    (tmp_path / "two.toml").write_text(CLUSTER.replace("1 Gbit", "500 kbit"))
    (tmp_path / "train.py").write_text(SCRIPT.replace("6400", "1280"))
    words = ["compare", "two.toml", "--methods", "adsp", "--out", "out", "train.py"]
    subprocess.run([sys.executable, "-m", "thinwire", *words], cwd=tmp_path, check=True)
    output = capfd.readouterr().out
    assert "2 ranks on a slow link" in output
    assert "density=0.1:down=topk" in output


@pytest.mark.slow
@pytest.mark.distributed
def test_unequal_batches_bring_equal_steps_near_the_machines_joint_speed(tmp_path):
    """Together they are 4/3 as fast as the fast one, and with equal batches 2/3 as fast."""
    (tmp_path / "two.toml").write_text(CLUSTER.replace("20 ms", "0.1 ms"))
    (tmp_path / "train.py").write_text(SCRIPT)
    words = "compare two.toml --methods alone,ddp,ssgd,lags,auto --parts auto --out out train.py"
    subprocess.run([sys.executable, "-m", "thinwire", *words.split()], cwd=tmp_path, check=True)
    alone, ddp, *others = (run.end.time for run in read_record(tmp_path / "out").runs)
    assert ddp / alone == pytest.approx(1.5, rel=0.05)
    assert [0.75 < seconds / alone < 0.85 for seconds in others] == [True] * 3, (alone, others)

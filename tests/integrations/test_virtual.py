"""DistributedDataParallel on the virtual cluster ends with the bits that it ends with elsewhere."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

TORCHRUN = ["torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1",
            "--nproc-per-node", "2"]  # fmt: skip
VIRTUAL = ["thinwire", "simulate", "office", "--workers", "2", "--out", "run"]

SCRIPT = """
import contextlib
import sys
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
import thinwire as tw
from thinwire._base.flat import digest


def replay(graph: torch.cuda.CUDAGraph | None) -> None:  # as libraries annotate
    pass


class Heads(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.trunk = nn.Sequential(nn.Linear(6, 300), nn.BatchNorm1d(300), nn.Tanh())
        self.heads = nn.ModuleList([nn.Linear(300, 300) for _ in range(3)])

    def forward(self, x: torch.Tensor, which: int) -> torch.Tensor:
        return self.heads[which](self.trunk(x))


dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
found = []
for method in (None, "ssgd", "gtopk:paper"):
    for unused in (False, True):
        torch.manual_seed(rank)  # DDP hands out rank 0's model
        plain = nn.Sequential(nn.Linear(6, 300), nn.Tanh(), nn.Linear(300, 9))
        model = Heads() if unused else plain
        ddp = DistributedDataParallel(model, find_unused_parameters=unused, bucket_cap_mb=0.01)
        optimizer = torch.optim.AdamW(ddp.parameters(), lr=0.01)
        if method:
            tw.ddp_hook(ddp, method=method, **({"density": 0.1} if method != "ssgd" else {}))
        for step in range(6):
            with contextlib.nullcontext() if step % 2 else ddp.no_sync():
                x = torch.randn(5, 6)
                more = (rank if step > 3 else 0,) if unused else ()
                ddp(x, *more).square().mean().backward()
            if step % 2:
                norm = nn.utils.clip_grad_norm_(ddp.parameters(), 0.1)
                optimizer.step()
                optimizer.zero_grad()
        tw.finish()
        found.append(digest(torch.cat([p.detach().view(-1) for p in ddp.parameters()])))
        found.append(norm.item())
total = torch.tensor([rank + 1.0])
dist.all_reduce(total)
places = [None] * size
dist.all_gather_object(places, {"rank": rank})
found += [total.item(), str(places)]
dist.barrier()
dist.destroy_process_group()
with open(f"{sys.argv[1]}-{rank}", "w") as file:
    print(*found, sep="\\n", file=file)
"""


@pytest.mark.support("Frameworks", "`DistributedDataParallel` in `thinwire run`", "works")
def test_ddp_ends_as_under_torchrun(tmp_path: Path):
    (tmp_path / "script.py").write_text(SCRIPT)
    for name, starter in (("real", TORCHRUN), ("virtual", VIRTUAL)):
        command = [sys.executable, "-m", *starter, "script.py", name]
        env = {**os.environ, "OMP_NUM_THREADS": "1"}
        done = subprocess.run(
            command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=300
        )
        assert done.returncode == 0, done.stdout + done.stderr
    for rank in range(2):
        real, virtual = ((tmp_path / f"{kind}-{rank}").read_text() for kind in ("real", "virtual"))
        assert virtual == real

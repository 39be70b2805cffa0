"""Samples a second of OD-SGD beside asynchronous and synchronous SGD, on four shaped hosts.

    sudo python benchmarks/published/odsgd_hosts.py [--repeats 3] [--steps 40]

Each host runs `thinwire run` behind a link of 100 Mbit/s. The gradients are real, but the hosts
share this machine's cores, so most of a step is slept. The first host is also the server, and an
exchange through it takes about as long as a step: the case that OD-SGD is made for. With
`shards=0` every host serves a part, as every host sums a part in `ssgd`'s all-reduce.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from common.netns import Lab, awake, why_not
from thinwire.cluster import Cluster, Node, cluster_to_toml
from thinwire.report import read_record
from thinwire.run._tasks.real import Running, run_here
from thinwire.tasks.digits import Digits

HOSTS, BATCH, COMPUTE = 4, 16, 0.15
ROWS = ("ps", "asgd", "odsgd:warmup=0", "ssgd", "odsgd:warmup=0:shards=0")


@dataclass(frozen=True, kw_only=True)
class Slept(Digits):
    """A model of 340 kB whose gradient takes `COMPUTE` seconds, most of them asleep."""

    def model(self) -> nn.Module:
        hidden = nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU()
        return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(256, 10))

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        time.sleep(COMPUTE)
        return super().loss(model, x, y)


def host(folder: Path, repeats: int, steps: int) -> None:
    """Every run has a process of its own, forked after the imports."""
    torch.optim.SGD([nn.Parameter(torch.zeros(1))])  # imports torch's compiler
    given = {"train.batch": BATCH, "train.lr": 0.05, "train.momentum": 0, "train.evals": 1}
    given["train.epochs"] = steps * BATCH * HOSTS / Slept().num_train
    for number, row in enumerate(ROWS * repeats):
        os.environ["MASTER_PORT"] = str(29511 + number)
        request = Running(
            cluster=str(folder / "lab.toml"),
            method=row,
            task="__main__:Slept",
            given=given,
            out=folder / str(number),
        )
        child = multiprocessing.get_context("fork").Process(target=run_here, args=(request,))
        child.start()
        child.join()
        if child.exitcode:
            sys.exit(1)


def show(folder: Path, repeats: int) -> None:
    """The table. Each ratio compares runs of one repeat."""
    rates: dict[str, list[float]] = {row: [] for row in ROWS}
    for number, row in enumerate(ROWS * repeats):
        end = read_record(folder / str(number)).runs[0].end
        assert end is not None
        rates[row].append(end.samples / end.time)
    print("| method | samples a second | over `asgd` | over `ssgd` |\n" + "|---" * 4 + "|")
    for row, own in rates.items():
        ratios = [[a / b for a, b in zip(own, rates[r], strict=True)] for r in ("asgd", "ssgd")]
        print(f"| `{row}` | {' | '.join(map(spread, [own, *ratios]))} |")
    print(f"Free exchanges would give {HOSTS * BATCH / COMPUTE:.0f} samples a second.")


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--host", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        return host(options.host, options.repeats, options.steps)
    if reason := why_not():
        sys.exit(reason)
    machine = {"flops": 1e9, "memory_rate": 10e9, "egress": 12.5e6, "ingress": 12.5e6}
    nodes = tuple(Node(name=f"host{rank}", **machine) for rank in range(HOSTS))
    cluster = Cluster(name="lab", nodes=nodes, default_latency=1e-4)
    with tempfile.TemporaryDirectory() as folder, awake(), Lab(HOSTS, "100mbit") as lab:
        Path(folder, "lab.toml").write_text(cluster_to_toml(cluster))
        command = [sys.executable, __file__, "--host", folder, *sys.argv[1:]]
        hosts = lab.start(command, env={"OMP_NUM_THREADS": "1"}, stdout=subprocess.DEVNULL)
        if any(each.wait() for each in hosts):
            sys.exit("a host has failed")
        show(Path(folder), options.repeats)


if __name__ == "__main__":
    main()

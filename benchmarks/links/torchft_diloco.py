"""DiLoCo beside torchft's: one loop, the same model, batches and settings, on shaped links.

    pip install torchft==0.2.0 opentelemetry-sdk==1.39.0
    sudo python benchmarks/links/torchft_diloco.py            three minutes

Hosts are processes in network namespaces. Bytes are what their interfaces have sent from the first
step to the last, control messages and TCP's headers included. Needs Linux, root and iproute2. Exit
code 3 where thinwire's DiLoCo sends more, or its loss is higher by more than the seeds differ.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import statistics
import subprocess
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire as tw
from common._torchft import EVERY, OUTER_LR, OUTER_MOMENTUM, with_torchft
from common.netns import Lab, on_the_wire, why_not
from thinwire.seeds import generator_for
from thinwire.tasks import Text

ARMS = ("torchft", "diloco", "streaming")


def train(task: Text, arm: str, seed: int, steps: int) -> dict[str, float]:
    """One training on this host."""
    x, y = task.train_data()
    torch.manual_seed(seed)
    model, own = task.model(), generator_for(seed, "batches", dist.get_rank())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.005)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    with (
        with_torchft(model, optimizer, seed)
        if arm == "torchft"
        else tw.distribute(
            model,
            optimizer,
            method=f"{arm}:paper" if arm == "diloco" else arm,
            every=EVERY,
            outer_lr=OUTER_LR,
            outer_momentum=OUTER_MOMENTUM,
        )
    ):
        dist.barrier()
        sent, began = on_the_wire(), time.perf_counter()
        for _ in range(steps):
            index = torch.randint(len(x), (4,), generator=own)
            optimizer.zero_grad()
            task.loss(model, x[index], y[index]).backward()
            optimizer.step()
            scheduler.step()
        seconds = time.perf_counter() - began
    dist.barrier()
    return {"loss": task.evaluate(model)[1], "bytes": on_the_wire() - sent, "seconds": seconds}


def host(seeds: int, steps: int, task: Text) -> None:
    """All trainings by turns; prints what this host has found."""
    dist.init_process_group("gloo")
    print(json.dumps([{a: train(task, a, seed, steps) for a in ARMS} for seed in range(seeds)]))


def measure(hosts: int, rate: str) -> bool:
    """Print the rows of one rate; whether the targets are met."""
    with Lab(hosts, rate) as lab:
        command = [sys.executable, *sys.argv, "--host"]
        started = lab.start(command, env={"OMP_NUM_THREADS": "1"}, stdout=subprocess.PIPE)
        found = [json.loads(p.communicate(timeout=1800)[0].splitlines()[-1]) for p in started]

    def by_seed(arm: str, key: str) -> list[float]:
        return [statistics.mean(h[arm][key] for h in seed) for seed in zip(*found, strict=True)]

    def ratios(arm: str, key: str) -> list[float]:
        return [a / b for a, b in zip(by_seed(arm, key), by_seed("torchft", key), strict=True)]

    keys = "loss", "bytes", "seconds"
    loss, sent, seconds = (statistics.median(by_seed("torchft", key)) for key in keys)
    print(f"| {rate} | torchft | {loss:.3f} | {sent / 1e6:.1f} MB | {seconds:.1f} s |")
    for arm in ARMS[1:]:
        each = [ratios(arm, key) for key in keys]
        cells = [f"{statistics.median(r):.3f} × ({min(r):.3f} to {max(r):.3f})" for r in each]
        print(f"| {rate} | {arm} | {' | '.join(cells)} |", flush=True)
    loss = statistics.median(by_seed("diloco", "loss"))
    return max(ratios("diloco", "bytes")) <= 1 and loss <= max(by_seed("torchft", "loss"))


def main() -> int:
    """Measure, print the table, and return the exit code."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n")[0])
    parser.add_argument("--hosts", type=int, default=2, help="each needs a core of its own")
    parser.add_argument("--rates", default="1gbit,10mbit")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--data", type=Path, help="a text file; by default the shipped plays")
    parser.add_argument("--host", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.host:
        host(args.seeds, args.rounds * EVERY, Text(data=args.data))
        return 0
    missing = "" if importlib.util.find_spec("torchft") else "pip install torchft"
    if reason := why_not() or missing:
        print(f"not measured: {reason}")
        return 0
    print("| link | | loss on unseen text | sent by a host | time |\n|---|---|---|---|---|")
    met = [measure(args.hosts, rate) for rate in args.rates.split(",")]
    return 0 if all(met) else 3


if __name__ == "__main__":
    sys.exit(main())

"""What `auto` gains by watching its ranks drift apart: the final loss, and the time that it costs.

    python benchmarks/choosing/drift.py

An own loop trains workloads of advice.py on two simulated machines, where a full exchange takes 80
steps. With "unlike data" each machine has half of the classes. The watch's constants were fitted
to other seeds of mlp, lstm, cnn, vit, gated, coder and gru. Needs Fashion-MNIST.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire as tw
from choosing._advice_workloads import WORKLOADS
from common._spread import spread
from thinwire.cluster import Cluster, Node, cluster_to_toml
from thinwire.loop.auto._chooser import Chooser
from thinwire.loop.interface import running
from thinwire.wire.base import Work

EXCHANGE = 80
CASES = ("gpt", "mixer", "cloze", "lstm", "mixer:unlike", "cloze:unlike")


def train(case: str, method: str, seed: int) -> dict[str, Any]:
    """On each rank of a simulation, with steps of a second."""
    work, said = WORKLOADS[case.partition(":")[0]], list[str]()
    torch.manual_seed(seed)
    model, (x, y), warmup = work.task.model(), work.task.train_data(), work.steps // 10
    if case.endswith("unlike"):
        own = y.argsort(stable=True).chunk(tw.size())[tw.rank()]
        x, y = x[own], y[own]
    optimizer = torch.optim.AdamW(model.parameters(), work.lr, weight_decay=work.weight_decay)

    def factor(step: int) -> float:
        decay = (1 + math.cos(math.pi * (step - warmup) / (work.steps - warmup))) / 2
        return (step + 1) / warmup if step < warmup else decay

    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    settings: dict[str, Any] = {"steps": work.steps} if method == "auto" else {}
    torch.manual_seed(2 * seed + tw.rank())
    with (
        mock.patch.object(Chooser, "_say", lambda _, text: said.append(text)),
        tw.distribute(model, optimizer, method=method, progress=False, **settings),
    ):
        comm = running[0].comm
        began = comm.now()
        for rows in torch.randint(len(x), (work.steps, work.batch)):
            work.task.loss(model, x[rows], y[rows]).backward()
            comm.spend(Work(elapsed=1.0))
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
        tw.finish()
        seconds = comm.now() - began
    return {"loss": work.task.evaluate(model.eval())[1], "seconds": seconds, "said": said}


def train_all(case: str, seeds: list[int]) -> None:
    """Each rank's script. Where the watch changes nothing, the run without it would be the same."""
    found = []
    for seed in seeds:
        exact, watched = train(case, "ssgd", seed), train(case, "auto", seed)
        with mock.patch.object(Chooser, "_watches_drift", return_value=False):
            blind = train(case, "auto", seed) if len(watched["said"]) > 1 else watched
        found.append((exact, blind, watched))
    Path(f"found-{tw.rank()}.json").write_text(json.dumps(found))


def row(case: str, seeds: list[int]) -> str:
    model = WORKLOADS[case.partition(":")[0]].task.model()
    rate = sum(x.nbytes for x in model.parameters()) / EXCHANGE
    alike = {"flops": 1e12, "memory_rate": 1e12, "egress": rate, "ingress": rate}
    nodes = tuple(Node(name=name, **alike) for name in "ab")
    cluster = Cluster(name="two", nodes=nodes, default_latency=0.025)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "two.toml").write_text(cluster_to_toml(cluster))
        command = [sys.executable, "-m", "thinwire", "simulate", "two.toml", __file__, "--"]
        command += ["--inside", "--cases", case, "--seeds", *map(str, seeds)]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
        if done.returncode:
            sys.exit(done.stdout + done.stderr)
        found = json.loads(Path(folder, "found-0.json").read_text())
    above = ([100 * (runs[i]["loss"] / runs[0]["loss"] - 1) for runs in found] for i in (1, 2))
    slower = [watched["seconds"] / blind["seconds"] for _, blind, watched in found]
    told = [" ".join(watched["said"]) for *_, watched in found]
    rounds = dict.fromkeys(" → ".join(re.findall(r"[ :]every=(\d+)", text)) for text in told)
    warned = f"{sum('data differ' in text for text in told)} of {len(seeds)}"
    cells = case.replace(":unlike", ", unlike data"), "; ".join(rounds), *map(spread, above)
    return f"| {' | '.join([*cells, spread(slower), warned])} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", default=list(CASES), help="WORKLOAD[:unlike]")
    parser.add_argument("--seeds", nargs="+", type=int, default=[6, 7, 8])
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.inside:
        return train_all(options.cases[0], options.seeds)
    print("| workload | rounds | % above DDP, unwatched | watched | time over unwatched | warned |")
    print("|---" * 6 + "|")
    for case in options.cases:
        print(row(case, options.seeds), flush=True)


if __name__ == "__main__":
    main()

"""Gossip between eight hosts whose links are shaped pair by pair. Needs root and iproute2.

    python benchmarks/published/gossip.py steps     # the planner's step beside the measured one
    python benchmarks/published/gossip.py kill      # `thinwire run` while one host is killed

The links are those of eight of `cities14`, four times as fast, without added latency. The
prediction knows the shaped rates and TCP's headers; nothing is fitted. Hosts share this machine's
cores, so a gradient's time is slept.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.netns import Lab, why_not
from thinwire.cluster import Cluster, Link, cluster_to_toml, load_cluster
from thinwire.report import read_record
from thinwire.run._tasks.foresee import foresee
from thinwire.run.experiment import Job, Programs
from thinwire.run.settings import MethodSpec, TrainSettings
from thinwire.tasks.digits import Digits
from thinwire.testing.toys import Moons
from thinwire.wire.sockets import connect
from thinwire.worker import Replica, Worker

CITIES, SCALE, FASTEST = (0, 1, 4, 5, 7, 8, 10, 12), 4, 25e6
PAYLOAD = 1448 / (1514 + 66 / 2)
"""Of the bytes on a link that is busy both ways: frames, and an acknowledgement for every two."""
COMPUTE, BATCH, STEPS = 0.01, 4, 60
VICTIM, LAST_STEP = 3, 120
ROWS = (
    "saps:density=0.2",
    "saps:density=0.2:peers=random",
    "saps:density=0.2:measure=5",
    "choco:density=0.08",
)


@dataclass(frozen=True, kw_only=True)
class Slept(Moons):
    """A model of 256 kB whose gradient takes `COMPUTE` seconds, most of them asleep."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(2, 250), nn.Linear(250, 250), nn.Tanh(), nn.Linear(250, 2))

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        time.sleep(COMPUTE)
        return super().loss(model, x, y)


@dataclass(frozen=True, kw_only=True)
class Killed(Digits):
    """The digits; one rank kills its own process in the middle of a step."""

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        calls = vars(model)["calls"] = vars(model).get("calls", 0) + 1
        if (int(os.environ["RANK"]), calls) == (VICTIM, LAST_STEP):
            os.kill(os.getpid(), signal.SIGKILL)
        return super().loss(model, x, y)


def described() -> Cluster:
    """The lab, with the rates that are left for packets."""
    cities = load_cluster("cities14").select(CITIES)
    flops = 3 * Slept().flops_per_sample * BATCH / COMPUTE
    links = {
        pair: Link(rate=round(PAYLOAD * min(FASTEST, SCALE * cities.rate(*pair))), latency=1e-4)
        for pair in cities.links
    }
    nodes = tuple(replace(node, flops=flops, jitter=0.0) for node in cities.nodes)
    return replace(cities, name="lab", nodes=nodes, links=links, default_latency=1e-4)


def job_for(row: str, seed: int) -> Job:
    method, cluster = MethodSpec.parse(row).build(), described()
    samples = (method.alike_after + STEPS + 1) * BATCH * cluster.size
    train = TrainSettings(batch=BATCH, epochs=samples / Slept().num_train, evals=1, lr=0.001)
    return Job(run="", label=row, name=row, method=method, cluster=cluster, train=train, seed=seed)


def host(seeds: int) -> None:
    """Run every row; print when the counted steps began and ended, on the clock that all share."""
    task, times = Slept(), []

    def begin(worker: Worker, replica: Replica) -> None:
        replica.before_batch = lambda step: times.append(time.monotonic())
        worker.all_reduce(torch.zeros(1))

    with connect() as comm:
        for row in ROWS:
            for seed in range(seeds):
                job = job_for(row, seed)
                plan = job.plan(task.num_train)
                if "measure" in row:  # it has to find the fast links by itself
                    plan = replace(plan, rates=None)
                Programs(job, task, plan, lambda line: None, begin=begin).worker(comm)
                print(json.dumps([times[-1 - STEPS], times[-1]]), flush=True)


def steps(lab: Lab, seeds: int) -> None:
    """Print each row's step, predicted and measured; a seed is another sequence of pairs."""
    hosts = lab.start(
        [sys.executable, __file__, "host", f"--seeds={seeds}"], stdout=subprocess.PIPE
    )
    printed = [each.communicate()[0].splitlines() for each in hosts]
    if any(each.returncode for each in hosts):
        sys.exit("a host has failed")
    runs = zip(*printed, strict=True)
    for row in ROWS:
        predicted = [foresee(job_for(row, seed), Slept())["step_time"] for seed in range(seeds)]
        measured = []
        for _ in range(seeds):
            began, ended = zip(*map(json.loads, next(runs)), strict=True)
            measured.append((max(ended) - max(began)) / STEPS)
        ratios = [a / b for a, b in zip(predicted, measured, strict=True)]
        print(
            f"{row:32} predicted {1e3 * statistics.mean(predicted):6.1f} ms, measured "
            f"{1e3 * statistics.mean(measured):6.1f} ms, ratio {statistics.mean(ratios):.3f} "
            f"({min(ratios):.3f} to {max(ratios):.3f})"
        )


def kill(lab: Lab) -> None:
    """Train twice, once with a death; print exit codes, steps and accuracy."""
    path = os.pathsep.join([str(Path(__file__).resolve().parent), os.environ.get("PYTHONPATH", "")])
    settings = ("wire.losses=elastic", "train.epochs=25", "train.batch=8", "train.momentum=0")
    for port, task in enumerate(("digits", "gossip:Killed"), start=29511):
        with tempfile.TemporaryDirectory() as folder:
            cluster, out = Path(folder, "lab.toml"), Path(folder, "run")
            cluster.write_text(cluster_to_toml(described()))
            command = [sys.executable, "-m", "thinwire", "run", str(cluster), f"--out={out}"]
            command += ["--method=saps", f"--task={task}", "--set=train.lr=0.05"]
            command += [f"--set={each}" for each in settings]
            hosts = lab.start(command, port=port, env={"PYTHONPATH": path})
            codes = [each.wait() for each in hosts]
            run = read_record(out).runs[0]
            assert run.end is not None
            print(
                f"{task}: exit codes {codes}, steps {run.end.own_steps}, equal models "
                f"{run.end.agree}, accuracy {run.evals[-1].accuracy:.1%}"
            )


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["steps", "kill", "host"])
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()
    if args.what == "host":
        host(args.seeds)
        return
    if reason := why_not():
        sys.exit(reason)
    os.environ["OMP_NUM_THREADS"] = "1"
    cluster = described()
    with Lab(cluster.size, "1gbit") as lab:
        for src, rates in enumerate(cluster.rates(range(cluster.size))):
            lab.shape_pairs(src, {dst: r / PAYLOAD for dst, r in enumerate(rates) if dst != src})
        if args.what == "steps":
            steps(lab, args.seeds)
        else:
            kill(lab)


if __name__ == "__main__":
    main()

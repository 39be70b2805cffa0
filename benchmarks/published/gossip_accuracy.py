"""Bytes and virtual time to one accuracy: SAPS-PSGD beside the seven baselines of its paper.

    python benchmarks/published/gossip_accuracy.py fashion-mnist --target 0.8
    python benchmarks/published/gossip_accuracy.py cifar10 --data PATH --target 0.35 \\
        --seeds 1 1 --limit 300

Every method takes the learning rate of one grid that needs the fewest steps on `cities14`, with a
seed that isn't reported. Training ends at the target. Bytes and time are those of a whole run of so
many steps: gossip is tested on the mean of its models, and pays for computing that mean once.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import itertools
import math
import statistics
from dataclasses import dataclass, replace
from functools import cached_property
from typing import ClassVar

import networkx as nx
import numpy as np
import torch
from torch import nn

from thinwire import Method, Worker
from thinwire.cluster import Cluster, Link, load_cluster
from thinwire.collectives import all_reduce
from thinwire.errors import NonFiniteError, WorkerFailedError
from thinwire.report.record import Eval, Line
from thinwire.run.experiment import Job, run_virtual
from thinwire.run.settings import MethodSpec, TrainSettings
from thinwire.tasks import Task, load_task
from thinwire.tasks.base import Split
from thinwire.tasks.classification import AbstractClassification
from thinwire.tasks.timing import Timing

METHODS = {
    "PSGD": "ssgd",
    "TopK-PSGD": "topk:density=0.001",
    "FedAvg": "fedavg:fraction=0.5:every=30",
    "S-FedAvg": "fedavg:fraction=0.5:every=30:density=0.01",
    "D-PSGD": "dpsgd:evaluate=mean",
    "DCD-PSGD": "dcdpsgd:evaluate=mean",
    "random peers": "saps:peers=random:evaluate=mean",
    "SAPS-PSGD": "saps:evaluate=mean",
}
RATES = (0.2, 0.4, 0.1, 0.05)
BATCH, NUM_TRAIN, NUM_TEST, TEST_EVERY, TUNING_SEED = 16, 15_360, 2000, 10, 100


@dataclass(frozen=True, kw_only=True)
class Small(AbstractClassification):
    """The images of a task at half their width, and a CNN of two strided convolutions."""

    name: ClassVar[str] = "small"
    uses_rngs: ClassVar[tuple[str, ...]] = ()
    whole: Task

    @cached_property
    def _splits(self) -> list[Split]:
        splits = self.whole.train_data(), self.whole.test_data()
        images = [nn.functional.avg_pool2d(x.float(), 2) for x, _ in splits]
        std, mean = torch.std_mean(images[0])
        return [((x - mean) / std, y) for x, (_, y) in zip(images, splits, strict=True)]

    def train_data(self) -> Split:
        return self._splits[0]

    def test_data(self) -> Split:
        return self._splits[1]

    def model(self) -> nn.Module:
        first = nn.Conv2d(self.train_data()[0].shape[1], 8, 3, stride=2, padding=1)
        second = nn.Conv2d(8, 16, 3, stride=2, padding=1)
        hidden = nn.Linear(256, 128)
        for layer in (first, second, hidden):
            nn.init.kaiming_normal_(layer.weight)
        relu = nn.ReLU()
        return nn.Sequential(
            first, relu, second, relu, nn.Flatten(), hidden, relu, nn.Linear(128, 10)
        )


@dataclass(frozen=True, kw_only=True)
class RingSGD(Method):
    """What PSGD is timed with. `ssgd` sends a model this small along a tree, whose links nobody has
    chosen; the paper's baseline is a ring."""

    def worker(self, w: Worker) -> None:
        for batch in w.batches():
            w.apply(all_reduce(w.comm, w.gradient(batch).mul_(batch.weight), "ring"))


class ReachedError(Exception):
    """Ends a training at its target; its argument is the steps done."""


def random_links(cities: Cluster) -> Cluster:
    """The paper's other setting: 32 workers, each pair at 0 to 5 Mbit/s."""
    rng, links = np.random.default_rng(0), {}
    for a, b in itertools.combinations(range(32), 2):
        links[a, b] = links[b, a] = Link(
            rate=625e3 * (1 - rng.random()), latency=cities.default_latency
        )
    nodes = tuple(replace(cities.nodes[0], name=f"worker{i}") for i in range(32))
    return replace(cities, name="32 workers", nodes=nodes, links=links)


def well_ordered(cluster: Cluster) -> Cluster:
    """For the baselines' sake: ranks along a ring of fast links, the best server first."""
    rates, graph = np.array(cluster.rates(range(cluster.size))), nx.complete_graph(cluster.size)
    for a, b in graph.edges:
        graph[a][b]["weight"] = 1 / rates[a, b]
    rings = [nx.approximation.greedy_tsp(graph, source=first) for first in graph]
    ring = max(rings, key=lambda ring: rates[ring[:-1], ring[1:]].min())[:-1]
    server = ring.index(int(rates.min(axis=1).argmax()))
    return cluster.select(ring[server:] + ring[:server])


def job_for(method: str, cluster: Cluster, lr: float, seed: int, steps: int) -> Job:
    epochs = steps * BATCH * cluster.size / NUM_TRAIN
    train = TrainSettings(batch=BATCH, epochs=epochs, evals=steps // TEST_EVERY, lr=lr, momentum=0)
    built = MethodSpec.parse(method).build()
    return Job(run="", label="", name=method, method=built, cluster=cluster, train=train, seed=seed)


def steps_to(target: float, job: Job, task: Task) -> tuple[float, float]:
    """Steps until the target, infinite if it isn't reached, and the best accuracy."""
    best = 0.0

    def watch(line: Line) -> None:
        nonlocal best
        if isinstance(line, Eval):
            best = max(best, line.accuracy)
            if best >= target:
                raise ReachedError(line.step)

    try:
        run_virtual(job, task, watch)
    except WorkerFailedError as error:
        if isinstance(error.__cause__, ReachedError):
            return error.__cause__.args[0], best
        if not isinstance(error.__cause__, NonFiniteError):
            raise
    return math.inf, best


def tuned_rate(method: str, cluster: Cluster, task: Task, target: float, limit: int) -> float:
    """Of `RATES`; a run ends when it can no longer win."""
    found = []
    for lr in RATES:
        steps, best = steps_to(target, job_for(method, cluster, lr, TUNING_SEED, limit), task)
        found.append((steps, -best, lr))
        limit = int(min(limit, steps))
    return min(found)[2]


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", choices=["fashion-mnist", "cifar10"])
    parser.add_argument("--data")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--target", type=float, required=True)
    parser.add_argument("--seeds", type=int, nargs=2, default=(3, 1), help="on each cluster")
    parser.add_argument(
        "--limit", type=int, default=510, help="steps after which a run is given up"
    )
    args = parser.parse_args()
    torch.backends.mkldnn.enabled = False  # slower than torch's own for such small images
    task = Small(whole=load_task(args.task, args.data, train_limit=NUM_TRAIN, test_limit=NUM_TEST))
    numel = sum(p.numel() for p in task.model().parameters())
    timing = Timing(num_params=numel, flops_per_sample=task.flops_per_sample, num_train=NUM_TRAIN)
    cities = load_cluster("cities14")
    clusters = well_ordered(cities), well_ordered(random_links(cities))
    print(f"{args.task}, {numel:,} parameters, to {args.target:.0%}; MB sent per worker")
    for name in args.methods:
        method = METHODS[name]
        lr = tuned_rate(method, clusters[0], task, args.target, args.limit)
        for cluster, seeds in zip(clusters, args.seeds, strict=True):
            jobs = (job_for(method, cluster, lr, seed, args.limit) for seed in range(seeds))
            steps, best = zip(*(steps_to(args.target, job, task) for job in jobs), strict=True)
            median, text = statistics.median_high(steps), f"not reached, best {max(best):.1%}"
            if median < math.inf:
                job = job_for(method, cluster, lr, 0, median)
                job = replace(job, method=RingSGD()) if method == "ssgd" else job
                end = run_virtual(job, timing, lambda _: None)
                text = f"{statistics.mean(end.sent) / 1e6:7.3f} MB {end.time:7.1f} s"
            print(f"{name:13}{cluster.name:11} lr {lr:<5}{text}  steps {steps}", flush=True)


if __name__ == "__main__":
    main()

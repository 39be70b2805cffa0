"""`auto` beside a tuned grid of methods: simulated time to a held-out loss.

    python benchmarks/advice.py            45 minutes on one core; resumes from --out
    python benchmarks/advice.py --losses   the table of planner/losses.py

The target is DDP's loss after a workload's steps, at the best of three constant learning rates.
`auto` keeps that rate. On seed 0 the whole grid trains with it, and each cluster's fastest setting
and one machine then tune the rate by factors of two. These and `auto` are compared on seeds that
neither this tuning nor the planner's table has seen; `--seeds 0` shows the tuning's own.

The loss by step doesn't depend on the link, so each setting trains once, and the simulator times it
on each cluster. Needs Fashion-MNIST. Exits with 3 if a target is missed.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
from collections.abc import Callable, Sequence
from itertools import pairwise, product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch

from _advice_workloads import WORKLOADS
from _spread import spread
from thinwire.cluster import Cluster, Node
from thinwire.errors import NonFiniteError, ThinwireError
from thinwire.report.record import Eval, Line
from thinwire.run.experiment import Job, resolve_auto, run_virtual
from thinwire.run.settings import MethodSpec, TrainSettings

LINKS = (10, 100, 1000)
"""Mbit/s."""
SLOWDOWNS = (1.0, 2.5, 1.0, 1.5)
"""Of unequal machines."""
PATIENCE = 3
"""A training gives up after this many times DDP's samples."""

OUTER = "outer_lr=1.0:outer_momentum"
FAMILIES = [
    "localsgd",
    f"diloco:{OUTER}=0.5",
    f"streaming:{OUTER}=0.0",
    f"streaming:{OUTER}=0.5",
    "sparseloco:density=0.25:outer_lr=1.0",
    "sparseloco:density=0.05:outer_lr=1.0",
    "sparseloco:density=0.25:outer_lr=1.5",
]
OTHERS = ["alone", "ddp", "ssgd:accumulate=4", "topk:density=0.01", "powersgd"]


class Reached(Exception):
    """Ends a training at its target."""


class Bench:
    """One workload's trainings and simulations, kept in a file."""

    def __init__(self, name: str, out: Path):
        self.name, self.work, self.out = name, WORKLOADS[name], out
        self.known = dict(map(json.loads, out.read_text().splitlines()))
        rates = [self.work.lr * factor for factor in (0.5, 1, 2)]
        self.target, self.lr = min(
            (statistics.mean(loss for _, loss in self.curve("ssgd", lr, 0, 0)[-3:]), lr)
            for lr in rates
        )

    def cached(self, compute: Callable[[], Any], *parts: Any) -> Any:
        key = " ".join(map(str, (self.name, *parts)))
        if key not in self.known:
            self.known[key] = compute()
            with self.out.open("a") as file:
                print(json.dumps([key, self.known[key]]), file=file)
        return self.known[key]

    def cluster(self, mbit: int, unequal: bool) -> Cluster:
        work, rate = self.work, mbit * 1e6 / 8
        flops = 3 * work.task.flops_per_sample * work.batch / work.step_time
        alike = {"flops": flops, "memory_rate": 2e10, "egress": rate, "ingress": rate}
        nodes = [
            Node(name=f"pc-{i}", slowdown=SLOWDOWNS[i] if unequal else 1.0, **alike)
            for i in range(work.machines)
        ]
        return Cluster(name="bench", nodes=tuple(nodes), default_latency=1e-4)

    def job(self, spec: str, cluster: Cluster, steps: int, seed: int = 0, **more: Any) -> Job:
        work, method = self.work, MethodSpec.parse(spec).build()
        train = TrainSettings(
            batch=work.batch,
            epochs=steps * work.machines * work.batch / work.task.num_train,
            evals=max(1, 20 * steps // work.steps),
            optimizer=work.optimizer,
            momentum=0.9 if work.optimizer == "sgd" else 0.0,
            warmup=10,
            **more,
        )
        return Job(
            run="", label="", name="", method=method, cluster=cluster, train=train, seed=seed
        )

    def curve(self, spec: str, lr: float, seed: int, target: float) -> list[list[float]]:
        """Held-out loss by samples, which are counted in DDP's steps."""
        work, points = self.work, []

        def note(line: Line) -> None:
            if isinstance(line, Eval):
                points.append([line.samples / work.machines / work.batch, line.loss])
                if line.loss <= target:
                    raise Reached

        def train() -> list[list[float]]:
            steps = work.steps * (PATIENCE if target else 1)
            job = self.job(spec, self.cluster(1000, "pace" in spec), steps, seed, lr=lr)
            try:
                run_virtual(job, work.task, note)
            except ThinwireError as error:
                if not isinstance(error.__cause__ or error, Reached | NonFiniteError):
                    raise
            print(self.name, spec, lr, seed, points[-1], file=sys.stderr)
            return points

        return self.cached(train, spec, lr, seed, f"{target:.4f}")

    def steps(self, spec: str, lr: float, seed: int) -> float:
        """To the target, interpolated between two evaluations."""
        curve = self.curve("ssgd" if spec == "ddp" else spec, lr, seed, self.target)
        for (before, above), (after, below) in pairwise(curve):
            if below <= self.target:
                return before + (after - before) * (above - self.target) / (above - below)
        return math.inf

    def step_time(self, spec: str, mbit: int, unequal: bool, split: str) -> float:
        """Simulated seconds for the samples of one of DDP's steps, in the second period."""
        task, cluster = self.work.task, self.cluster(mbit, unequal)
        shapes = SimpleNamespace(
            **{key: getattr(task, key) for key in ("train_data", "num_train", "flops_per_sample")},
            model=lambda: task.model().to("meta"),
            timing_only=True,
            uses_rngs=(),
        )

        def simulate() -> float:
            period = MethodSpec.parse(spec).build().period
            first = period if period > 1 else 3
            jobs = (self.job(spec, cluster, n, split=split) for n in (first, first + period))
            short, long = (run_virtual(job, shapes, lambda _: None).time for job in jobs)
            return (long - short) / period

        return self.cached(simulate, spec, mbit, unequal, split)

    def seconds(self, spec: str, lr: float, seed: int, mbit: int, unequal: bool) -> float:
        """To the target. Methods that exchange gradients divide their batches by speed."""
        split = "by_speed" if unequal and "every" not in spec and spec != "ssgd" else "equal"
        steps = self.steps(spec, lr, seed)
        return steps if math.isinf(steps) else steps * self.step_time(spec, mbit, unequal, split)

    def mean_steps(self, spec: str, lr: float, seeds: Sequence[int]) -> float:
        """Infinite if most seeds miss the target; otherwise a miss counts as `PATIENCE`."""
        found = [self.steps(spec, lr, seed) for seed in seeds]
        if math.isinf(statistics.median(found)):
            return math.inf
        return statistics.geometric_mean(min(n, PATIENCE * self.work.steps) for n in found)

    def family(self, family: str, seeds: Sequence[int] = (0,)) -> dict[str, float]:
        """Steps to the target by setting. Rounds grow until one misses it."""
        found, (name, *settings) = {}, family.split(":")
        for every in (4, 16, 64):
            delay = [f"delay={every // 4}"] if name == "streaming" else []
            spec = ":".join([name, f"every={every}", *delay, *settings])
            found[spec] = self.mean_steps(spec, self.lr, seeds)
            if math.isinf(found[spec]):
                break
        return found

    def tuned(self, mbit: int, unequal: bool) -> tuple[str, float]:
        """The fastest setting and learning rate on seed 0."""
        rounds = {spec: n for each in FAMILIES for spec, n in self.family(each).items()}
        specs = [*OTHERS, *rounds]
        if unequal:  # the two that steps by speed promise most for
            paced = {
                fast: steps * self.step_time(fast, mbit, unequal, "equal")
                for spec, steps in rounds.items()
                if "streaming" not in spec and steps < math.inf and (fast := f"{spec}:pace=speed")
            }
            specs += sorted(paced, key=paced.__getitem__)[:2]
        specs.sort(key=lambda spec: self.seconds(spec, self.lr, 0, mbit, unequal))
        return self.best_rate([specs[0], "alone"], mbit, unequal)

    def best_rate(self, specs: list[str], mbit: int, unequal: bool) -> tuple[str, float]:
        """Halves the rate while that helps; if it doesn't, doubles it."""
        found = []
        for spec in specs:
            lr = self.lr
            while math.isinf(self.steps(spec, lr, 0)) and lr > self.lr / 8:
                lr /= 2
            for factor in (0.5, 2):
                while self.steps(spec, lr * factor, 0) < self.steps(spec, lr, 0):
                    lr *= factor
            found.append((spec, lr))
        return min(found, key=lambda pair: self.seconds(*pair, 0, mbit, unequal))

    def losses(self, seeds: Sequence[int]) -> tuple[Any, ...]:
        """The numbers of this workload's `Measured`."""
        ddp = self.mean_steps("ddp", self.lr, seeds)
        alone = self.mean_steps(*self.best_rate(["alone"], 1000, False), seeds)
        found = {each: self.family(each, seeds).values() for each in FAMILIES}
        samples = {
            each: tuple(round(n / ddp, 2) for n in steps if n < math.inf)
            for each, steps in found.items()
        }
        reached = {family: row for family, row in samples.items() if row}
        return self.work.machines, self.work.steps, round(alone / ddp, 2), reached

    def row(self, seeds: list[int], mbit: int, unequal: bool) -> tuple[float, bool]:
        """Print a cluster's row. Returns `auto`'s time over the best, and whether it is slower
        than one machine without saying so."""
        job = self.job("auto", self.cluster(mbit, unequal), self.work.steps)
        advice = resolve_auto(job, self.work.task).advice
        assert advice is not None
        ways = self.tuned(mbit, unequal), self.best_rate(["alone"], mbit, unequal)
        own = [self.seconds(advice.best.spec, self.lr, seed, mbit, unequal) for seed in seeds]
        over_best, over_alone = (
            [
                t / self.seconds(*way, seed, mbit, unequal)
                for t, seed in zip(own, seeds, strict=True)
            ]
            for way in ways
        )
        warns = "One machine" in advice.announcement
        print(
            f"| {self.name} | {mbit} Mbit/s, {'un' * unequal}equal | `{advice.best.spec}` "
            f"| `{ways[0][0]}`, {ways[0][1] / self.lr:g} × the rate | {spread(over_best)} "
            f"| {spread(over_alone)}{', says so' * warns} |",
            flush=True,
        )
        return statistics.median(over_best), statistics.median(over_alone) > 1 and not warns


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("advice.jsonl"), help="keeps the runs")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--seeds", nargs="+", type=int, help="3 4 5, or for the table 0 1 2")
    parser.add_argument("--losses", action="store_true", help="print the table of losses")
    options = parser.parse_args()
    options.out.touch()
    options.seeds = options.seeds or ([0, 1, 2] if options.losses else [3, 4, 5])
    torch.set_num_threads(1)
    missed = False
    for bench in (Bench(name, options.out) for name in options.workloads):
        if options.losses:
            print(bench.name, bench.losses(options.seeds), flush=True)
            continue
        print("| | cluster | auto | the grid's best | over that | over one machine |")
        print("|---" * 6 + "|")
        rows = [bench.row(options.seeds, *each) for each in product(LINKS, (False, True))]
        ratios, silent = zip(*rows, strict=True)
        print(f"\n{spread(ratios)} times the best; silently slower than one: {sum(silent)}\n")
        missed |= statistics.median(ratios) > 1.15 or max(ratios) > 1.5 or any(silent)
    return 3 * missed


if __name__ == "__main__":
    sys.exit(main())

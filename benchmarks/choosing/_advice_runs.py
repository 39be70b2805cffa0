"""The trainings and simulations of advice.py, kept in a file.

The loss doesn't depend on the link, so each setting trains once, and the simulator times it on each
cluster.
"""

from __future__ import annotations

import json
import math
import statistics
import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

from choosing._advice_workloads import WORKLOADS
from thinwire.cluster import Cluster, Node
from thinwire.errors import NonFiniteError, ThinwireError
from thinwire.report.record import Eval, Line
from thinwire.run.experiment import Job, run_virtual
from thinwire.run.settings import MethodSpec, TrainSettings

STEP_TIME, LATENCY, MEMORY_RATE = 0.03, 0.002, 8e9
SLOWDOWNS = (1.0, 2.0, 1.0, 1.5)
"""Of unequal machines."""


class Machines(NamedTuple):
    """A cluster on which the bytes of a full exchange take as long as `exchange` steps."""

    exchange: int
    unequal: bool = False


class Runs:
    """Those of one workload."""

    def __init__(self, name: str, out: Path):
        self.name, self.work, self.out = name, WORKLOADS[name], out
        self.known = dict(map(json.loads, out.read_text().splitlines()))

    def cached(self, compute: Callable[[], Any], *parts: Any) -> Any:
        key = " ".join(map(str, (self.name, *parts)))
        if key not in self.known:
            self.known[key] = compute()
            with self.out.open("a") as file:
                print(json.dumps([key, self.known[key]]), file=file)
        return self.known[key]

    @cached_property
    def nbytes(self) -> int:
        return sum(x.nbytes for x in self.work.task.model().parameters() if x.requires_grad)

    def cluster(self, machines: Machines) -> Cluster:
        work = self.work
        rate = 2 * (1 - 1 / work.machines) * self.nbytes / (machines.exchange * STEP_TIME)
        flops = 3 * work.task.flops_per_sample * work.batch / STEP_TIME
        alike = {"flops": flops, "memory_rate": MEMORY_RATE, "egress": rate, "ingress": rate}
        nodes = [
            Node(name=f"pc-{i}", slowdown=SLOWDOWNS[i] if machines.unequal else 1.0, **alike)
            for i in range(work.machines)
        ]
        return Cluster(name="bench", nodes=tuple(nodes), default_latency=LATENCY)

    def job(self, spec: str, machines: Machines, steps: int, seed: int = 0, **more: Any) -> Job:
        """With the samples of so many of DDP's steps."""
        work, method = self.work, MethodSpec.parse(spec).build()
        train = TrainSettings(
            batch=work.batch,
            epochs=steps * work.machines * work.batch / work.task.num_train,
            evals=1,
            optimizer=work.optimizer,
            lr=work.lr,
            momentum=0.9 if work.optimizer == "sgd" else 0.0,
            weight_decay=work.weight_decay,
            warmup=steps * (work.machines if spec == "alone" else 1) // 10,
            decay="cosine",
            **more,
        )
        cluster = self.cluster(machines)
        return Job(
            run="", label="", name="", method=method, cluster=cluster, train=train, seed=seed
        )

    def loss(self, spec: str, seed: int, share: float = 1.0) -> float:
        """The final held-out loss, with the schedule laid over a share of the samples."""

        def train() -> float:
            lines: list[Line] = []
            steps = round(share * self.work.steps)
            job = self.job(spec, Machines(1, "pace" in spec), steps, seed)
            try:
                run_virtual(job, self.work.task, lines.append)
            except ThinwireError as error:
                if not isinstance(error.__cause__ or error, NonFiniteError):
                    raise
                return math.inf
            last = [line for line in lines if isinstance(line, Eval)][-1]
            print(self.name, spec, seed, share, last.loss, file=sys.stderr)
            return round(last.loss, 5)

        return self.cached(train, "loss", spec, seed, share)

    def price(self, spec: str, seeds: Sequence[int], share: float = 1.0) -> float:
        """Percent by which the final loss is above DDP's, in the mean of the seeds."""
        ratios = (self.loss(spec, seed, share) / self.loss("ssgd", seed) for seed in seeds)
        return 100 * (statistics.mean(ratios) - 1)

    def seconds(self, spec: str, machines: Machines) -> float:
        """Simulated, for the whole training. Exchanges of gradients divide batches by speed."""
        task, period = self.work.task, MethodSpec.parse(spec).build().period
        shapes = SimpleNamespace(
            **{key: getattr(task, key) for key in ("train_data", "num_train", "flops_per_sample")},
            model=lambda: task.model().to("meta"),
            timing_only=True,
            uses_rngs=(),
        )
        by_speed = machines.unequal and "every" not in spec and not spec.startswith("ssgd")

        def simulate() -> float:
            rounds, rest = divmod(self.work.steps, period)
            split = "by_speed" if by_speed else "equal"
            jobs = (self.job(spec, machines, n * period + rest, split=split) for n in (1, 2))
            one, two = (run_virtual(job, shapes, lambda _: None).time for job in jobs)
            return round(one + (rounds - 1) * (two - one), 4)

        return self.cached(simulate, "seconds", spec, *machines)

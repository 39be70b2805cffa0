"""Small trainings on the virtual cluster, for the papers on parameter servers."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import ClassVar, Literal, NamedTuple

import torch
from torch import nn

from thinwire.cluster import Cluster, Node, Trace
from thinwire.errors import NonFiniteError, WorkerFailedError
from thinwire.methods import Method
from thinwire.report.record import End, Eval, Line, Step, Values
from thinwire.run.experiment import Job, resolve_auto, run_virtual
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Task
from thinwire.tasks.base import Split
from thinwire.tasks.classification import AbstractClassification
from thinwire.tasks.images import FashionMnist

BATCH = 32
_SERVER = "server"


@dataclass(frozen=True, kw_only=True)
class Small(AbstractClassification):
    """The images of a task at 14×14 pixels, with a model that trains in seconds.

    Args:
        whole: the task.
        net: "cnn" has two convolutions and two dense layers, which hold 91 % of its parameters, as
            in the ASTW paper. "mlp" has one hidden layer.
        training_loss: whether evaluations give it instead of the test loss; "mlp" always does.
    """

    name: ClassVar[str] = "small"
    uses_rngs: ClassVar[tuple[str, ...]] = ()
    whole: Task
    net: Literal["cnn", "mlp"]
    training_loss: bool = False

    @cached_property
    def _splits(self) -> list[Split]:
        splits = self.whole.train_data(), self.whole.test_data()
        images = [nn.functional.adaptive_avg_pool2d(x.float(), 14) for x, _ in splits]
        std, mean = torch.std_mean(images[0])
        return [((x - mean) / std, y) for x, (_, y) in zip(images, splits, strict=True)]

    def train_data(self) -> Split:
        """See `Task`."""
        return self._splits[0]

    def test_data(self) -> Split:
        """See `Task`."""
        return self._splits[1]

    def model(self) -> nn.Module:
        """See `Task`."""
        channels, relu = self.train_data()[0].shape[1], nn.ReLU()
        if self.net == "mlp":
            layers = [nn.Flatten(), nn.Linear(196 * channels, 48)]
        else:
            first, second = nn.Conv2d(channels, 8, 3, 2, 1), nn.Conv2d(8, 16, 3, 2, 1)
            layers = [first, relu, second, relu, nn.Flatten(), nn.Linear(256, 48)]
        for layer in layers:
            if isinstance(layer, nn.Conv2d | nn.Linear):
                nn.init.kaiming_normal_(layer.weight)
        return nn.Sequential(*layers, relu, nn.Linear(48, 10))

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """See `Task`."""
        accuracy, loss = super().evaluate(model)
        if self.training_loss or self.net == "mlp":
            loss = float(self.loss(model, *self.train_data()))
        return accuracy, loss


def fashion(data: Path | None, net: Literal["cnn", "mlp"], samples: int) -> Small:
    """The first training samples of Fashion-MNIST, and 4,000 to test."""
    return Small(whole=FashionMnist(data=data, train_limit=samples, test_limit=4000), net=net)


def cluster_of(
    task: Task, steps: Sequence[float], transfers: Sequence[float], server: float | None = None
) -> Cluster:
    """Machines described by their times.

    Args:
        task: whose model is timed.
        steps: seconds of a step, by worker.
        transfers: seconds that the model takes over each worker's link.
        server: the same for a machine that only serves; None puts servers beside worker 0.
    """
    nbytes = sum(param.nbytes for param in task.model().parameters())

    def node(name: str, step: float, transfer: float) -> Node:
        flops, rate = 3 * BATCH * task.flops_per_sample / step, nbytes / transfer
        return Node(name=name, flops=flops, memory_rate=8e9, egress=rate, ingress=rate)

    nodes = tuple(node(f"w{i}", *both) for i, both in enumerate(zip(steps, transfers, strict=True)))
    cluster = Cluster(name="uneven", nodes=nodes, default_latency=0.0003)
    if server is None:
        return cluster
    return replace(cluster, nodes=(*nodes, node(_SERVER, 1.0, server)), servers=(_SERVER,))


class Mix(NamedTuple):
    """A cluster, and how it trains.

    Args:
        steps: seconds of a step, by worker.
        transfers: seconds of the model over each worker's link.
        momentum: of SGD.
        drift: seconds after which each worker draws a new speed, from half to double; 0: never.
        stretch: lengthens the cycles of all methods, for slow links.
    """

    steps: tuple[float, ...]
    transfers: tuple[float, ...]
    momentum: float = 0.0
    drift: float = 0.0
    stretch: int = 1

    @property
    def check(self) -> float:
        """ADSP's check period: ten steps and a commit of the slowest worker, but at most 45 s, so
        that a run has 20 checks; times `stretch`."""
        workers = zip(self.steps, self.transfers, strict=True)
        return self.stretch * min(45, max(10 * step + 2 * link for step, link in workers))

    def cluster(self, task: Task, seed: int, *, served: bool = True) -> Cluster:
        """The workers, and a server if wanted. All methods meet the same drift for a seed."""
        cluster = cluster_of(task, self.steps, self.transfers, server=0.3 if served else None)
        if not self.drift:
            return cluster
        rng, workers = random.Random(seed), cluster.nodes[: len(self.steps)]
        times = tuple(self.drift * index for index in range(64))
        speeds = [tuple(2 ** rng.uniform(-1, 1) for _ in times) for _ in workers]
        drifting = (
            replace(node, speed=Trace(times=times, values=values))
            for node, values in zip(workers, speeds, strict=True)
        )
        return replace(cluster, nodes=(*drifting, *cluster.nodes[len(workers) :]))


@dataclass
class Trained:
    """A training's evaluations and logged numbers; `end` is None if it stopped early."""

    evals: list[Eval] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)
    values: list[Values] = field(default_factory=list)
    end: End | None = None

    def time_to(self, loss: float) -> float:
        """Seconds until the first evaluation at or below a loss; infinite if there is none."""
        return next((each.time for each in self.evals if each.loss <= loss), math.inf)


def fine_share(run: Trained) -> float:
    """The part of a run of ASHL, up to its last evaluation, that was fine stage."""
    began = min((each.time for each in run.values if each.values.get("fine_stage")), default=None)
    return 0.0 if began is None else max(0.0, 1 - began / run.evals[-1].time)


class _Job(Job):
    @property
    def placement(self) -> list[int]:
        return [i for i in super().placement if self.cluster.nodes[i].name != _SERVER]


class _StopError(Exception):
    """Ends a training early."""


def train(
    method: Method,
    task: Task,
    cluster: Cluster,
    settings: TrainSettings,
    seed: int,
    loss: float = 0.0,
    seconds: float = math.inf,
) -> Trained:
    """Train until the plan ends, the model diverges, or an evaluation passes a loss or a time."""
    found = Trained()

    def emit(line: Line) -> None:
        if isinstance(line, Values):
            found.values.append(line)
        elif isinstance(line, Step):
            found.steps.append(line)
        elif isinstance(line, Eval):
            found.evals.append(line)
            if line.loss <= loss or line.time > seconds:
                raise _StopError

    job = _Job(run="", label="", name="", method=method, cluster=cluster, train=settings, seed=seed)
    try:
        found.end = run_virtual(resolve_auto(job, task), task, emit)
    except WorkerFailedError as error:
        if not isinstance(error.__cause__, _StopError | NonFiniteError):
            raise
    return found

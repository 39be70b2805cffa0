"""Coded layers on a virtual cluster where other workers are late in every product."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from thinwire.api.reproduce.bench import Network
from thinwire.coded import CodedLinear, CodedSGD, Master, Pauses, Update, make_code, serve_coded
from thinwire.seeds import generator_for, seed_for
from thinwire.tasks import Digits, Task
from thinwire.wire import FaultPlan
from thinwire.wire.base import Comm, Tag
from thinwire.wire.faults import Fault
from thinwire.wire.virtual import World

_ANY: dict[str, Any] = {"max_overhead": math.inf, "max_error": math.inf}
_BATCH = 64


class LateAnswers(Fault):
    """Every answer is late by a time of its own, so that which ones are decoded is a draw."""

    def delay(self, src: int, dst: int, tag: Tag, nbytes: int, now: float) -> float:
        """See `Fault`: up to 10 ms."""
        return seed_for(0, "late", src, repr(now)) % 10**6 * 1e-8 if dst == 0 else 0.0


class _Pixels(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Images as vectors, bytes scaled to 0..1."""
        return x.flatten(1) / (1 if x.is_floating_point() else 255)


def decode_error(code: str, width: int, k: int, s: int, patterns: int = 10) -> float:
    """The largest relative error of a float32 product with a square matrix, over some losses."""
    generator = generator_for(0, "coded product", width)
    matrix = torch.randn(width, width, generator=generator) / width**0.5
    x = torch.randn(width, 4, generator=generator)
    made = make_code(code, rows=width, k=k, s=s, **_ANY)
    exact = matrix.double() @ x.double()
    answers = {i: part @ x for i, part in enumerate(made.encode(matrix))}
    losses = list(itertools.combinations(range(made.n), s))
    worst = 0.0
    for gone in losses[:: -(-len(losses) // patterns)]:
        found = made.decode({i: a for i, a in answers.items() if i not in gone}).double()
        worst = max(worst, float((found - exact).norm() / exact.norm()))
    return worst


def accuracy(
    code: str | None,
    width: int,
    k: int = 8,
    s: int = 2,
    epochs: int = 3,
    *,
    task: Task | None = None,
    seed: int = 0,
) -> float:
    """After a short training of pixels-width-width-10 whose square layer is coded; 0 where it
    diverged.

    Args:
        code: None is an ordinary layer.
        width: of the hidden layers.
        k: answers that are decoded.
        s: answers that come too late, in every product.
        epochs: in batches of 64.
        task: images of ten classes; the digits by default.
        seed: of the first weights and of the order of the samples.
    """
    task = task or Digits()
    if code is None:
        return _train(nn.Linear, None, width, epochs, task, seed)

    def program(comm: Comm) -> float:
        if comm.rank:
            serve_coded(comm)
            return 0.0
        with Master(comm, announce=_say_nothing) as master:
            return _train(
                lambda a, b: CodedLinear(master, a, b, k=k, s=s, code=code, **_ANY),
                master,
                width,
                epochs,
                task,
                seed,
            )

    cluster = Network(latency=1e-4, rate=125e6).cluster(k + s + 1, flops=1e12, memory_rate=1e11)
    return World(cluster, losses="elastic", faults=FaultPlan([LateAnswers()])).run(program)[0]


def _train(
    linear: Callable[[int, int], nn.Module],
    master: Master | None,
    width: int,
    epochs: int,
    task: Task,
    seed: int,
) -> float:
    x, y = task.train_data()
    order = generator_for(seed, "coded digits")
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        model = nn.Sequential(
            _Pixels(), nn.Linear(x[0].numel(), width), nn.ReLU(), linear(width, width),
            nn.ReLU(), nn.Linear(width, 10),
        )  # fmt: skip
    own = list(model.parameters())
    stepper = torch.optim.SGD(own, lr=0.1) if master is None else CodedSGD(master, own, lr=0.1)
    for _ in range(epochs):
        for part in torch.randperm(len(x), generator=order).split(_BATCH):
            stepper.zero_grad()
            loss = task.loss(model, x[part], y[part])
            if not math.isfinite(float(loss.detach())):
                return 0.0
            loss.backward() if master is None else master.backward(loss)
            stepper.step()
    return task.evaluate(model)[0]


def iteration(
    update: Update,
    s: int,
    late: float = 0.0,
    *,
    width: int = 512,
    batch: int = 32,
    k: int = 4,
    inputs: int | None = None,
    code: str = "circular",
    rate: float = 125e6,
) -> tuple[float, float]:
    """Mean seconds of a step of one coded layer, and the bytes of all its messages.

    Args:
        update: see `CodedLinear`.
        s: workers beyond k; with 0 all are waited for.
        late: probability that a worker pauses for 30 ms before a product.
        width: The layer's outputs.
        batch: samples.
        k: answers that are needed.
        inputs: The layer's inputs; by default as many as its outputs.
        code: The code, if s is above 0.
        rate: Bytes per second of each machine's link.
    """
    steps = 100 if late else 2
    columns = inputs or width

    def program(comm: Comm) -> tuple[float, float]:
        if comm.rank:
            serve_coded(comm, before_product=Pauses(probability=late, seconds=0.03).of(comm))
            return 0.0, 0.0
        with Master(comm, announce=_say_nothing) as master:
            name = code if s else "none"
            layer = CodedLinear(master, columns, width, k=k, s=s, code=name, update=update, **_ANY)
            own = list(layer.parameters())
            sgd: Any = CodedSGD(master, own, lr=0.1) if update == "workers" else None
            stepper = sgd or torch.optim.SGD(own, lr=0.1)
            x = torch.ones(batch, columns).requires_grad_()
            marks = []
            for _ in range(steps + 2):  # the first sends the weights
                marks.append((comm.now(), comm.meter.sent + comm.meter.received))
                stepper.zero_grad()
                master.backward(layer(x).square().mean())
                stepper.step()
            (begin, before), (end, after) = marks[1], marks[-1]
            return (end - begin) / steps, (after - before) / steps

    nodes = Network(latency=1e-4, rate=rate).cluster(k + s + 1, flops=1e10, memory_rate=1e10)
    return World(nodes, losses="elastic").run(program)[0]


def _say_nothing(_: str) -> None:
    pass

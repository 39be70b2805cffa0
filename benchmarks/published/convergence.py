"""Whether the papers' methods train ResNet-20 on CIFAR-10 as well as dense S-SGD does.

    python benchmarks/published/convergence.py --data FILE            trains the missing rows
    python benchmarks/published/convergence.py --data FILE --only lags
    python benchmarks/published/convergence.py --plot FILE.svg        only shows the finished rows

Four workers with batches of 16 train for 30 epochs on 10,000 images, with random crops and flips.
The gradients are real. The cluster is virtual: four CPUs of 100 GFLOP/s on 20 Mbit/s, where
adaptive LAGS can hide more than the least density. The network runs under `torch.compile`, which
takes a quarter off the time and needs a C++ compiler; TORCH_COMPILE_DISABLE=1 trains without it.
All methods use one recipe, which was fixed before any run. OD-SGD's local rate is chosen by short
runs with another seed, which are scored on training images that no run learns from.

Each finished run is added to benchmarks/results/convergence.jsonl and is not trained again. A run
that is interrupted starts anew. The exit code is 1 if a method falls short of its margin.

`make bench` leaves this script out: it trains for an hour or more.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import ClassVar

import torch
import torch.nn.functional as F
from rich.console import Console
from rich.table import Table
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._stored_rows import Row, StoredRows
from thinwire._base.allocator import keep_freed_memory
from thinwire.cluster import Cluster, Node
from thinwire.errors import NonFiniteError
from thinwire.report.charts import Axis, line_chart
from thinwire.report.curves import Curve
from thinwire.report.record import Eval, Line, Step
from thinwire.run.experiment import Job, run_virtual
from thinwire.run.settings import MethodSpec, assign
from thinwire.tasks.base import Split
from thinwire.tasks.classification import accuracy_and_loss
from thinwire.tasks.images import AbstractImages, Cifar10ResNet20
from thinwire.tasks.models import ResNet20

RESULTS = Path(__file__).parents[1] / "results" / "convergence.jsonl"
WORKERS, BATCH = 4, 16
RECIPE = {"lr": 0.05, "momentum": 0.9, "weight_decay": 5e-4, "decay": "cosine", "batch": BATCH}
LOCAL_RATES = (0.25, 0.5, 1.0)
TUNING_SEED, TUNING_SHARE = 100, 0.1
WATCHED = 1000
"""Test images of the curves. A run's result is scored on all."""
LEAST_DENSE = 75.0
"""Percent that dense S-SGD must reach for the comparison to mean something."""

ROWS = {
    "ssgd": ("ssgd", 0, None),
    "gtopk": ("gtopk:density=0.01:warmup={warmup}", 0, 1.0),
    "lags": ("lags:density=0.01:warmup={warmup}:delta_every={often}", 0, 1.0),
    "ssgd-again": ("ssgd", 1, None),
    "saps": ("saps:density=0.01", 0, 2.0),
    "saps-0.04": ("saps:density=0.04", 0, None),
    "saps-0.1": ("saps:density=0.1", 0, 2.0),
    "localsgd-37": ("localsgd:every=37", 0, None),  # the bytes of saps-0.04
    "localsgd-15": ("localsgd:every=15", 0, None),  # the bytes of saps-0.1
    "alone": ("alone", 0, None),
    "odsgd": ("odsgd:warmup=200:local_lr={local_lr}", 0, 1.0),
    # The authors' example: a local rate of 0.5 for eight workers, beside a global one of 0.1.
    "odsgd-authors": ("odsgd:warmup=200:local=cadcasgd:local_momentum=0:local_lr=0.625", 0, 1.0),
    "lags-adaptive": (
        "lags:density=0.01:warmup={warmup}:delta_every={often}:adaptive=true",
        0,
        1.0,
    ),
    "lags-0.001": ("lags:density=0.001:warmup={warmup}:delta_every={often}", 0, None),
}
"""By name: the method, the seed, and the points by which it may fall short of dense S-SGD."""


@torch.compile(dynamic=False)
def compiled(model: nn.Module, x: torch.Tensor) -> torch.Tensor:
    """The model's scores. One compiled function serves all workers' models."""
    return model(x)


@dataclass(frozen=True, kw_only=True)
class Augmented(AbstractImages):
    """ResNet-20 on CIFAR-10 with the crops and flips of He et al.

    Args:
        held_out: score on the training images that follow those in use, not on the test images.
        latest: takes the model of each evaluation.
    """

    name = Cifar10ResNet20.name
    source = Cifar10ResNet20.source
    uses_rngs: ClassVar[tuple[str, ...]] = ("torch",)
    held_out: bool = False
    latest: nn.Module = field(default_factory=ResNet20, compare=False, repr=False)

    def model(self) -> nn.Module:
        """As `Task.model`."""
        return ResNet20()

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """As `Task.loss`."""
        padded = F.pad(x, (4, 4, 4, 4), mode="reflect")
        draws = torch.randint(18, (len(x), 3)).tolist()
        crops = [
            image[:, top // 2 :, left // 2 :][:, :32, :32].flip([2] if flip % 2 else [])
            for image, (top, left, flip) in zip(padded, draws, strict=True)
        ]
        # With channels last, the CPU's convolutions need not reorder each activation.
        x = torch.stack(crops).contiguous(memory_format=torch.channels_last)
        return F.cross_entropy(compiled(model, x) if len(x) == BATCH else model(x), y)

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """As `Task.evaluate`, on the first test images."""
        self.latest.load_state_dict(model.state_dict())
        x, y = self.test_data()
        return accuracy_and_loss(model, (x[:WATCHED], y[:WATCHED]), 25)

    def test_data(self) -> Split:
        """As `Task.test_data`."""
        return self._scored

    @cached_property
    def _scored(self) -> Split:
        x, y = self._following() if self.held_out else self._test
        return x.contiguous(memory_format=torch.channels_last), y

    def _following(self) -> Split:
        used = self.num_train
        x, y = self.source.read(self.source.find(self.data), "train", used + used // 5)
        return x[used:], y[used:]


def workers_of(method: str) -> int:
    """A worker alone takes as many steps as each of the four, and may draw from all images."""
    return 1 if method == "alone" else WORKERS


def train(settings: Row, data: str) -> Row:
    """Make one run, and return what the table and the curves need of it."""
    tuning = settings["seed"] == TUNING_SEED
    task = Augmented(
        data=Path(data),
        train_limit=settings["images"],
        test_limit=settings["images"],
        held_out=tuning,
    )
    spec = MethodSpec.parse(settings["method"])
    given = {f"train.{key}": value for key, value in settings["train"].items()}
    machine = {"flops": 100e9, "memory_rate": 10e9, "egress": 2.5e6, "ingress": 2.5e6}
    nodes = tuple(Node(name=f"w{rank}", **machine) for rank in range(workers_of(spec.name)))
    cluster = Cluster(name="cpus", nodes=nodes, default_latency=1e-4)
    job = Job.of(spec, assign([spec], given, {})[0], cluster, settings["seed"])
    steps: list[Step] = []
    curve: list[tuple[float, float]] = []
    began = time.process_time()

    def note(line: Line) -> None:
        if isinstance(line, Step):
            steps.append(line)
        elif isinstance(line, Eval):
            epoch = round(line.samples / settings["images"], 1)
            curve.append((epoch, round(100 * line.accuracy, 2)))
            print(f"{job.run}: epoch {epoch:g}, {line.accuracy:.2%}", file=sys.stderr, flush=True)

    try:
        run_virtual(job, task, note)
    except NonFiniteError as error:
        return {"accuracy": 0.0, "curve": curve, "diverged": str(error)}
    # The median leaves out a warm-up, and the dense exchanges that δ takes.
    rates = [(b.sent - a.sent) / (b.step - a.step) for a, b in pairwise(steps)] or [0]
    sent = statistics.mean(rates) if spec.name == "localsgd" else statistics.median(rates)
    deltas = [v for s in steps for key, v in s.values.items() if key.startswith("delta ")]
    return {
        "accuracy": round(100 * accuracy_and_loss(task.latest, task.test_data(), 25)[0], 2),
        "curve": curve,
        "bytes_per_step": round(sent),
        "delta": [round(f(deltas), 4) for f in (statistics.median, max)] if deltas else None,
        "cpu_seconds": round(time.process_time() - began),
        "torch": torch.__version__,
    }


def settings_of(method: str, seed: int, options: argparse.Namespace, local_lr: float = 1) -> Row:
    """All that a run's result depends on."""
    tuning = seed == TUNING_SEED
    epoch = options.images / (WORKERS * BATCH)
    epochs = options.epochs if workers_of(method) == WORKERS else options.epochs / WORKERS
    return {
        "method": method.format(warmup=round(4 * epoch), often=round(2 * epoch), local_lr=local_lr),
        "seed": seed,
        "images": options.images,
        "train": {
            **RECIPE,
            "epochs": epochs * TUNING_SHARE if tuning else epochs,
            "warmup": round(epoch),
            "evals": 1 if tuning else 10,
        },
    }


def result_of(name: str, options: argparse.Namespace, may_train: bool) -> Row | None:
    """A row's result, with its method; None if it is missing and may not be trained."""
    stored = StoredRows(options.results)

    def look_up(settings: Row) -> Row | None:
        if may_train:
            return stored.get(settings, lambda: train(settings, options.data))
        return stored.find(settings)

    method, seed, _ = ROWS[name]
    scores = {1.0: 0.0}  # for the methods that have no local rate
    if "{local_lr}" in method:
        for rate in LOCAL_RATES:
            trial = look_up(settings_of(method, TUNING_SEED, options, rate))
            if trial is None:
                return None
            scores[rate] = trial["accuracy"]
    settings = settings_of(method, seed, options, max(scores, key=scores.__getitem__))
    result = look_up(settings)
    return result and {**result, "method": settings["method"], "seed": seed}


def show(results: dict[str, Row]) -> bool:
    """Print the table, and return whether every row that can be judged keeps its margin."""
    dense = [row["accuracy"] for row in results.values() if row["method"] == "ssgd"]
    noise = max(dense) - min(dense) if dense else 0.0
    table = Table(title="ResNet-20 on CIFAR-10: test accuracy at the end")
    for heading in ("method", "seed", "%", "against ssgd", "kB a step", "δ median, most", "holds"):
        table.add_column(heading, overflow="fold")
    verdicts = []
    for name, row in results.items():
        margin, holds, gap = ROWS[name][2], None, ""
        if row["method"] == "ssgd":
            holds = row["accuracy"] >= LEAST_DENSE
        elif dense:
            behind = statistics.mean(dense) - row["accuracy"]
            holds, gap = None if margin is None else behind <= margin + noise, f"{-behind:+.2f}"
        verdicts.append(holds is not False)
        table.add_row(
            row["method"],
            str(row["seed"]),
            "diverged" if "diverged" in row else f"{row['accuracy']:.2f}",
            gap,
            f"{row['bytes_per_step'] / 1e3:.1f}" if "bytes_per_step" in row else "",
            ", ".join(f"{delta:.2f}" for delta in row.get("delta") or ()),
            {True: "yes", False: "no", None: ""}[holds],
        )
    Console().print(table)
    if missing := [name for name in ROWS if name not in results]:
        print(f"Not trained yet: {', '.join(missing)}. Give --data to train them.")
    return all(verdicts)


def draw(results: dict[str, Row], file: Path) -> None:
    """Test accuracy against epochs, as an SVG picture. It leaves out variants that end alike."""
    alike = ("ssgd-again", "lags-adaptive", "lags-0.001", "odsgd-authors", "localsgd-37")
    shown = {name: row for name, row in results.items() if name not in alike} or results
    curves = [Curve.through(name, row["curve"]) for name, row in shown.items()]
    across = Axis(title="epoch", low=0.0, high=max(curve.x[-1] for curve in curves))
    upwards = Axis(title="test accuracy, %", low=0.0, high=100.0)
    name = "ResNet-20 on CIFAR-10"
    chart = line_chart(curves, None, across, upwards, width=720, height=400, name=name)
    file.write_text(chart.document())


def main() -> int:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--data", help="CIFAR-10, as for `thinwire run --task cifar10`")
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS), metavar="ROW")
    parser.add_argument("--images", type=int, default=10_000)
    parser.add_argument("--epochs", type=float, default=30)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--plot", type=Path)
    options = parser.parse_args()
    keep_freed_memory()
    torch.set_flush_denormal(True)
    torch.set_num_threads(options.threads)
    found = {n: result_of(n, options, bool(options.data) and n in options.only) for n in ROWS}
    results = {name: row for name, row in found.items() if row is not None}
    if options.plot and results:
        draw(results, options.plot)
    return 0 if show(results) else 1


if __name__ == "__main__":
    sys.exit(main())

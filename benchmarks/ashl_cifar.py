"""ASHL against ADSP with both of its stages: a CNN with batch norm on CIFAR-10, to a loss of 0.01.

    python benchmarks/ashl_cifar.py --data FILE                trains the runs that are missing
    python benchmarks/ashl_cifar.py --data FILE --clusters authors
    python benchmarks/ashl_cifar.py                            shows what is stored, trains nothing

As in the authors' code, the fine stage begins at a training loss of 0.3, and a run ends at 0.01.
Three workers and a server train for real on a virtual cluster. The first cluster has the authors'
slow-downs. On the second, sending the model takes as long as 32 steps.

ASHL and ADSP each try the same three learning rates with three lengths of a cycle, on a seed that
is not reported. Both then train with three seeds. The variants of ASHL take its settings and one
seed. Each finished run is added to benchmarks/results/ashl_cifar.jsonl and is not trained again.
The exit code is 1 if ASHL saves less than the paper's 35 % on a cluster that has been trained.
"""

from __future__ import annotations

import argparse
import itertools
import math
import statistics
import sys
import time
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import torch
from rich.console import Console
from rich.table import Table
from torch import nn

from _stored_rows import Row, StoredRows
from thinwire._base.allocator import keep_freed_memory
from thinwire.methods import ADSP, ASHL, Method
from thinwire.reproduce._uneven_bed import BATCH, train
from thinwire.reproduce.ashl import Mix, fine_share
from thinwire.run.settings import TrainSettings
from thinwire.tasks.classification import accuracy_and_loss
from thinwire.tasks.data import CIFAR10
from thinwire.tasks.images import AbstractImages
from thinwire.tasks.models import Normalize

RESULTS = Path(__file__).parent / "results" / "ashl_cifar.jsonl"
CLUSTERS = {"authors": Mix((2, 3, 4), (1.2, 1.8, 2.4)), "slow-links": Mix((2, 3, 4), (64, 96, 128))}
FINE_FROM, MOST_EPOCHS, WATCHED = 0.3, 150, 1000
RATES, LENGTHS = (0.02, 0.05, 0.01), (1, 2, 0)
TUNING_SEED, SEEDS = 100, (0, 1, 2)
PUBLISHED = 35.0

ASHL_CYCLES = ((4, 1), (8, 2), (32, 8))
"""Steps of the slowest worker in a coarse and in a fine cycle, by length."""

ADSP_CYCLES = (2, 8, 32)
"""The same for the cycle at which ADSP's search starts."""

VARIANTS = {
    "ASHL": {},
    "ASHL, coarse stage only": {"threshold": 1e-9},
    "ASHL, fine stage only": {"threshold": 1e9},
    "ASHL, no compression": {"density": 1.0},
}


@dataclass(frozen=True, kw_only=True)
class Memorised(AbstractImages):
    """CIFAR-10 by a CNN with batch norm, evaluated by its loss on the first training images.

    Args:
        target: the loss from which on the test accuracy is computed too. Before, it is given as 0.
    """

    name = "cifar10-bn"
    source = CIFAR10
    target: float

    def model(self) -> nn.Module:
        """As `Task.model`."""
        layers: list[nn.Module] = [Normalize([0.5] * 3, [0.25] * 3)]
        for inputs, outputs in itertools.pairwise((3, 16, 32, 64)):
            convolution = nn.Conv2d(inputs, outputs, 3, padding=1, bias=False)
            layers += [convolution, nn.MaxPool2d(2), nn.BatchNorm2d(outputs), nn.ReLU()]
        head = nn.Flatten(), nn.Linear(1024, 128), nn.ReLU(), nn.Linear(128, 10)
        return nn.Sequential(*layers, *head)

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """As `Task.evaluate`."""
        x, y = self.train_data()
        _, loss = accuracy_and_loss(model, (x[:WATCHED], y[:WATCHED]), 100)
        return accuracy_and_loss(model, self.test_data(), 100)[
            0
        ] if loss <= self.target else 0, loss


@cache
def task_of(data: str, images: int, target: float) -> Memorised:
    """One for all runs, so that the images are decoded once."""
    return Memorised(data=Path(data), train_limit=images, test_limit=2 * images, target=target)


def method_of(name: str, length: int, mix: Mix, target: float) -> Method:
    """ADSP or a variant of ASHL, with cycles of one of the three lengths."""
    if name == "ADSP":
        cycle = ADSP_CYCLES[length] * max(mix.steps) + 2 * max(mix.transfers)
        return ADSP(check=4 * cycle, commits=4, target=target)
    coarse, fine = ASHL_CYCLES[length]
    return ASHL(coarse=coarse, fine=fine, **{"threshold": FINE_FROM, **VARIANTS[name]})


def trial(settings: Row, data: str) -> Row:
    """Make one run. Its `seconds` are None if it didn't reach the loss."""
    task = task_of(data, settings["images"], settings["loss"])
    mix, seed, began = CLUSTERS[settings["cluster"]], settings["seed"], time.process_time()
    run = train(
        method_of(settings["method"], settings["length"], mix, task.target),
        task,
        mix.cluster(task, seed),
        TrainSettings(batch=BATCH, epochs=MOST_EPOCHS, evals=MOST_EPOCHS, lr=settings["lr"]),
        seed,
        task.target,
        settings["limit"] or math.inf,
    )
    last, capacity = run.evals[-1], sum(BATCH / step for step in mix.steps)
    result = {
        "seconds": round(last.time, 1) if last.loss <= task.target else None,
        "accuracy": round(100 * last.accuracy, 2),
        "epochs": round(last.samples / task.num_train, 1),
        "computing": round(last.samples / capacity / last.time, 3) if last.time else 0.0,
        "fine": round(fine_share(run), 3),
        "cpu_seconds": round(time.process_time() - began),
    }
    print(settings, result, file=sys.stderr, flush=True)
    return result


class MissingError(Exception):
    """A run is not stored, and there are no data to make it."""


def study(cluster: str, options: argparse.Namespace) -> dict[str, tuple[str, list[Row]]]:
    """By method, its tuned settings in words and its runs."""
    stored = StoredRows(options.results)

    def run(method: str, lr: float, length: int, seed: int, limit: float | None = None) -> Row:
        settings = {"cluster": cluster, "images": options.images, "loss": options.loss}
        settings |= {"method": method, "lr": lr, "length": length, "seed": seed, "limit": limit}
        if not options.data and stored.find(settings) is None:
            raise MissingError
        return stored.get(settings, lambda: trial(settings, options.data))

    def tuned(method: str) -> tuple[float, int]:
        best, limit = (RATES[0], LENGTHS[0]), None
        for lr, length in itertools.product(RATES, LENGTHS):
            seconds = run(method, lr, length, TUNING_SEED, limit)["seconds"]
            if seconds is not None and seconds < (limit or math.inf):
                best, limit = (lr, length), seconds  # later trials end when they can't win
        return best

    chosen, found = {name: tuned(name) for name in ("ADSP", "ASHL")}, {}
    for name in ("ADSP", *VARIANTS):
        lr, length = chosen.get(name, chosen["ASHL"])
        cycle = (ADSP_CYCLES if name == "ADSP" else ASHL_CYCLES)[length]
        seeds = SEEDS if name in chosen else SEEDS[:1]
        found[name] = f"{lr:g}; {cycle}", [run(name, lr, length, seed) for seed in seeds]
    return found


def spread(values: list[float], scale: float = 1.0) -> str:
    """The median, and the range of several."""
    low, middle, high = (f"{scale * f(values):.1f}" for f in (min, statistics.median, max))
    return middle if len(values) == 1 else f"{middle} ({low} to {high})"


def show(cluster: str, found: dict[str, tuple[str, list[Row]]]) -> bool:
    """Print a cluster's table, and return whether ASHL saves what the paper says."""
    table, adsp = Table(title=f"cluster: {cluster}"), found["ADSP"][1]
    headings = "seconds", "% saved", "test accuracy, %", "% computing", "% fine stage"
    for heading in ("method", "rate; steps of a cycle", *headings):
        table.add_column(heading, overflow="fold")
    holds = False
    for name, (settings, runs) in found.items():
        if any(run["seconds"] is None for run in runs):
            table.add_row(name, settings, "not reached")
            continue
        pairs = zip(runs, adsp, strict=False)
        saved = [100 * (1 - ours["seconds"] / theirs["seconds"]) for ours, theirs in pairs
                 if theirs["seconds"] and name != "ADSP"]  # fmt: skip
        holds |= name == "ASHL" and bool(saved) and statistics.median(saved) >= PUBLISHED
        table.add_row(
            name,
            settings,
            spread([run["seconds"] for run in runs]),
            spread(saved) if saved else "",
            spread([run["accuracy"] for run in runs]),
            spread([run["computing"] for run in runs], 100),
            "" if name == "ADSP" else spread([run["fine"] for run in runs], 100),
        )
    Console().print(table)
    if any(run["seconds"] is None for run in adsp):
        print(f"ADSP did not reach the loss in {MOST_EPOCHS} epochs with every seed.")
        return False
    idle = 100 * (1 - statistics.median(run["computing"] for run in adsp))
    print(f"With ADSP's number of samples and free exchanges, {idle:.0f} % could be saved.")
    return holds


def main() -> int:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--data", help="CIFAR-10, as for `thinwire run --task cifar10`")
    parser.add_argument("--clusters", nargs="+", choices=CLUSTERS, default=list(CLUSTERS))
    parser.add_argument("--images", type=int, default=5000)
    parser.add_argument("--loss", type=float, default=0.01)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    keep_freed_memory()
    torch.set_num_threads(options.threads)
    verdicts = []
    for cluster in options.clusters:
        try:
            verdicts.append(show(cluster, study(cluster, options)))
        except MissingError:
            print(f"Not trained yet: {cluster}. Give --data to train it.")
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())

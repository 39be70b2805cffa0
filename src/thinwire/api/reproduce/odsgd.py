"""OD-SGD: the accuracy of synchronous SGD in less time than asynchronous SGD."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import ClassVar, cast

from thinwire.api.reproduce._uneven_bed import BATCH, Trained, cluster_of, fashion, train
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.methods import (
    ASGD,
    ODSGD,
    Method,
    Paper,
    ParameterServer,
)
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Task

WORKERS, SAMPLES, EPOCHS = 8, 12_800, 3

CONTENDERS: Mapping[str, Method] = {
    "S-SGD": ParameterServer(),
    "ASGD": ASGD(),
    "OD-SGD": ODSGD(),
    "OD-SGD, cadcasgd": ODSGD(local="cadcasgd", local_momentum=0.0),
}

_TUNED = {
    "S-SGD": (0.2, 0.9),
    "ASGD": (0.05, 0.0),
    "OD-SGD": (0.1, 0.9),
    "OD-SGD, cadcasgd": (0.2, 0.5),
}


@dataclass(frozen=True)
class ODSGDPaper:
    """Eight workers and one server, whose exchange takes as long as a step's computing.

    Args:
        data: Fashion-MNIST's folder, if the system's package is not installed.

    Example:
        >>> ODSGDPaper().name
        'odsgd'
    """

    data: Path | None = None

    name: ClassVar[str] = "odsgd"
    title: ClassVar[str] = "OD-SGD: as accurate as S-SGD, faster than ASGD"
    paper: ClassVar[Paper] = cast(Paper, ODSGD.paper)

    def run(self) -> Result:
        """See `Reproduction`."""
        notes = (
            f"{WORKERS} workers train a small CNN on {SAMPLES:,} images of Fashion-MNIST for "
            f"{EPOCHS} epochs. The claims are those of the paper's abstract.",
            "The form with cadcasgd has no local momentum, as in the authors' example.",
            "benchmarks/published/uneven.py has tuned each method on another seed, and adds "
            "CIFAR-10.",
        )
        untested = (
            "the authors' local update in a long run with a tuned local rate; these runs have 150 "
            "steps, fewer than the authors' warm-up",
            "uneven machines, on which ASGD can be faster",
        )
        lines = compare(fashion(self.data, "cnn", SAMPLES), _TUNED)
        return result_of(self, resting_on("trained", lines), notes, untested)


def trial(task: Task, name: str, lr: float, momentum: float, seed: int) -> Trained:
    """One training; the rate falls to 0."""
    cluster = cluster_of(task, [1.0] * WORKERS, [1 / (2 * (WORKERS - 1))] * WORKERS)
    settings = TrainSettings(
        batch=BATCH, epochs=EPOCHS, evals=1, lr=lr, momentum=momentum, warmup=10, decay="cosine"
    )
    return train(CONTENDERS[name], task, cluster, settings, seed)


def compare(task: Task, tuned: Mapping[str, tuple[float, float]], seeds: int = 5) -> Iterator[Line]:
    """Accuracy and time of each method at its learning rate and momentum."""
    runs = {name: [trial(task, name, *tuned[name], s) for s in range(seeds)] for name in tuned}
    accuracies = {name: [100 * run.evals[-1].accuracy for run in runs[name]] for name in runs}
    times = {name: max(run.evals[-1].time for run in runs[name]) / EPOCHS for name in runs}
    for name, found in accuracies.items():
        claims = name.startswith("OD-SGD")
        line = partial(Line, name=name, kind="claim" if claims else "beside")
        yield line(
            section=f"Test accuracy, median of {seeds} seeds: at least S-SGD's worst",
            ours=statistics.median(found),
            unit="%",
            at_least=min(accuracies["S-SGD"]) if claims else None,
            note=f"{min(found):.1f} to {max(found):.1f}",
        )
        yield line(
            section="Time per epoch: below S-SGD's and ASGD's",
            ours=times[name],
            unit="s",
            at_most=round(min(times["S-SGD"], times["ASGD"]), 1) if claims else None,
        )

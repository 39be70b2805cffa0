"""ASTW: FedAvg's accuracy on non-IID data with less than half of its uploads."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, cast

from thinwire.api.reproduce._uneven_bed import Trained, cluster_of, fashion, train
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.methods import (
    ASTW,
    FedAvg,
    Method,
    Paper,
)
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Task

CLIENTS, SAMPLES, ROUNDS, _EVERY, _BATCH = 20, 12_800, 125, 8, 10

CONTENDERS: Mapping[str, Method] = {
    "FedAvg": FedAvg(every=_EVERY, fraction=0.1),
    "time weights only": ASTW(every=_EVERY, fraction=0.1, deep=15),
    "ASTW": ASTW(every=_EVERY, fraction=0.1),
}

_TUNED = dict.fromkeys(CONTENDERS, 0.2)


@dataclass(frozen=True)
class ASTWPaper:
    """Twenty clients with three classes each, two of which train in a round.

    Args:
        data: Fashion-MNIST's folder, if the system's package is not installed.

    Example:
        >>> ASTWPaper().name
        'astw'
    """

    data: Path | None = None

    name: ClassVar[str] = "astw"
    title: ClassVar[str] = "ASTW: fewer uploads than FedAvg at no lower accuracy"
    paper: ClassVar[Paper] = cast(Paper, ASTW.paper)

    def run(self) -> Result:
        """See `Reproduction`."""
        notes = (
            f"A small CNN learns {SAMPLES:,} images of Fashion-MNIST in {ROUNDS} rounds of "
            f"{_EVERY} steps; the paper's rounds are several epochs. Accuracy swings with the "
            "clients chosen, so it is the mean of every fifth of the last 30 rounds.",
            "benchmarks/published/uneven.py has tuned each method on another seed.",
        )
        lines = compare(fashion(self.data, "cnn", SAMPLES), _TUNED)
        return result_of(self, resting_on("trained", lines), notes)


def trial(task: Task, name: str, lr: float, seed: int, rounds: int = ROUNDS) -> Trained:
    """One training."""
    epochs = rounds * _EVERY * CLIENTS * _BATCH / task.num_train
    settings = TrainSettings(
        batch=_BATCH, epochs=epochs, evals=rounds // 5, lr=lr, momentum=0, parts="classes:3"
    )
    cluster = cluster_of(task, [1.0] * CLIENTS, [1.0] * CLIENTS)
    return train(CONTENDERS[name], task, cluster, settings, seed)


def accuracy_of(run: Trained) -> float:
    """Percent over the last 30 rounds; 0 for a run that diverged."""
    return statistics.fmean(100 * each.accuracy for each in run.evals[-6:]) if run.end else 0.0


def compare(
    task: Task, tuned: Mapping[str, float], seeds: int = 3, rounds: int = ROUNDS
) -> Iterator[Line]:
    """Accuracy and uploads of each method at its learning rate."""
    accuracy, uploads = {}, {}
    for name, lr in tuned.items():
        runs = [trial(task, name, lr, seed, rounds) for seed in range(seeds)]
        found = [accuracy_of(run) for run in runs]
        accuracy[name] = statistics.median(found)
        uploads[name] = statistics.fmean(sum(run.end.sent[1:]) for run in runs if run.end)
        yield Line(
            section=f"Test accuracy after equal rounds, median of {seeds} seeds",
            name=name,
            ours=accuracy[name],
            unit="%",
            kind="beside" if name == "FedAvg" else "claim",
            at_least=None if name == "FedAvg" else round(accuracy["FedAvg"], 2),
            note=f"{min(found):.1f} to {max(found):.1f}",
        )
    share = 100 * uploads["ASTW"] / uploads["FedAvg"]
    yield Line(
        section="Uplink bytes",
        name="ASTW over FedAvg",
        ours=share,
        unit="%",
        kind="claim",
        at_most=45,
    )

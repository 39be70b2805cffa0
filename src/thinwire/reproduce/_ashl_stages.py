"""ASHL against ADSP through both of its stages: a CNN with batch norm learns CIFAR-10 by heart."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn

from thinwire.methods import ADSP, ASHL, Method
from thinwire.reproduce._uneven_bed import BATCH, Mix, fine_share, train
from thinwire.reproduce.line import Line
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Task
from thinwire.tasks.classification import accuracy_and_loss
from thinwire.tasks.data import CIFAR10
from thinwire.tasks.images import AbstractImages
from thinwire.tasks.models import Normalize

IMAGES, LOSS = 2000, 0.01
"""A run ends at the training loss of the authors' code."""

CLUSTERS = {
    "fast links": Mix((2, 3, 4), (1.2, 1.8, 2.4)),
    "slow links": Mix((2, 3, 4), (48, 64, 80)),
}
"""The times are ours. Only the ratios 2:3:4 of the steps and 4:6:8 of the fast links are the
authors'."""

FINE_FROM = dict(zip(CLUSTERS.values(), (0.6, 1.1), strict=True))
"""The authors' code switches stages when the server's model has a loss of 0.3. thinwire reads the
workers' running losses, which lag behind it, the more so the longer a cycle is."""

ASHL_CYCLES = ((4, 1), (8, 2), (16, 4))
"""Steps of the slowest worker in a coarse and in a fine cycle, by length."""

ADSP_CYCLES = (2, 8, 16)
"""The same for the cycle at which ADSP's search starts."""

_VARIANTS: dict[str, dict[str, Any]] = {
    "ADSP": {"target": LOSS},
    "ADSP, no search": {"rate": "fixed"},
    "ASHL": {},
    "ASHL, coarse stage only": {"threshold": 1e-9},
    "ASHL, fine stage only": {"threshold": 1e9},
    "ASHL, no compression": {"density": 1.0},
}
_MOST_EPOCHS, _WATCHED, _PUBLISHED = 100, 512, 35


class _ChannelsLast(nn.Module):
    """In this layout a CPU pools and convolves a third faster."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x.contiguous(memory_format=torch.channels_last)


@dataclass(frozen=True, kw_only=True)
class Memorised(AbstractImages):
    """CIFAR-10 by a CNN with batch norm, evaluated by its loss on the first training images.

    The test accuracy is computed once that loss has reached `LOSS`. Before, it is given as 0.
    """

    name = "cifar10-bn"
    source = CIFAR10

    def model(self) -> nn.Module:
        """As `Task.model`."""
        layers: list[nn.Module] = [_ChannelsLast(), Normalize([0.5] * 3, [0.25] * 3)]
        for inputs, outputs in itertools.pairwise((3, 16, 32, 64)):
            convolution = nn.Conv2d(inputs, outputs, 3, padding=1, bias=False)
            layers += [convolution, nn.MaxPool2d(2), nn.BatchNorm2d(outputs), nn.ReLU()]
        head = nn.Flatten(), nn.Linear(1024, 128), nn.ReLU(), nn.Linear(128, 10)
        return nn.Sequential(*layers, *head)

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """As `Task.evaluate`."""
        x, y = self.train_data()
        _, loss = accuracy_and_loss(model, (x[:_WATCHED], y[:_WATCHED]), BATCH)
        accuracy = accuracy_and_loss(model, self.test_data(), BATCH)[0] if loss <= LOSS else 0.0
        return accuracy, loss


def memorised(data: Path) -> Memorised:
    """The task, with all test images."""
    return Memorised(data=data, train_limit=IMAGES)


class Setting(NamedTuple):
    """A learning rate, and the length of a cycle as an index of `ASHL_CYCLES` or `ADSP_CYCLES`."""

    lr: float
    length: int


TUNED = {
    "fast links": {"ADSP": Setting(0.025, 0), "ASHL": Setting(0.05, 0)},
    "slow links": {"ADSP": Setting(0.025, 1), "ASHL": Setting(0.0125, 2)},
}
"""What benchmarks/ashl_cifar.py has found."""


class Outcome(NamedTuple):
    """A run at its last evaluation.

    Args:
        seconds: virtual ones.
        reached: whether it came down to the loss.
        accuracy: on the test images, in percent.
        epochs: passes over the training images.
        computing: the samples that were trained on, in percent of those that the workers can
            compute in that time.
        fine: the fine stage, in percent of the time.
        switched: the loss of the server's model at the first evaluation of the fine stage.
    """

    seconds: float
    reached: bool
    accuracy: float
    epochs: float
    computing: float
    fine: float
    switched: float


def _method(name: str, length: int, mix: Mix) -> Method:
    if name.startswith("ADSP"):
        cycle = ADSP_CYCLES[length] * max(mix.steps) + 2 * max(mix.transfers)
        return ADSP(check=4 * cycle, commits=4, **_VARIANTS[name])
    coarse, fine = ASHL_CYCLES[length]
    return ASHL(coarse=coarse, fine=fine, **{"threshold": FINE_FROM[mix], **_VARIANTS[name]})


def trial(
    task: Task, mix: Mix, name: str, setting: Setting, seed: int, seconds: float = math.inf
) -> Outcome:
    """Train with a variant of ADSP or ASHL until the loss or a time is reached."""
    settings = TrainSettings(batch=BATCH, epochs=_MOST_EPOCHS, evals=_MOST_EPOCHS, lr=setting.lr)
    method = _method(name, setting.length, mix)
    run = train(method, task, mix.cluster(task, seed), settings, seed, LOSS, seconds)
    last, capacity = run.evals[-1], sum(BATCH / step for step in mix.steps)
    fine = fine_share(run) if last.time else 0.0
    switched = next(each for each in run.evals if each.time >= (1 - fine) * last.time)
    return Outcome(
        seconds=last.time,
        reached=last.loss <= LOSS,
        accuracy=100 * last.accuracy,
        epochs=last.samples / task.num_train,
        computing=100 * last.samples / capacity / last.time if last.time else 0.0,
        fine=100 * fine,
        switched=switched.loss,
    )


def compare(task: Task, cluster: str, tuned: Mapping[str, Setting], seeds: int = 3) -> list[Line]:
    """ADSP and ASHL at their settings on one of `CLUSTERS`. Their variants take one seed."""
    runs = {
        name: [
            trial(task, CLUSTERS[cluster], name, tuned[name.partition(",")[0]], seed)
            for seed in range(seeds if name in tuned else 1)
        ]
        for name in _VARIANTS
    }
    return [*_times(cluster, runs), *_claims(cluster, runs["ASHL"], runs["ADSP"])]


def _range(values: Sequence[float], digits: int = 0) -> str:
    return f"{min(values):.{digits}f} to {max(values):.{digits}f} by seed" if values[1:] else ""


def _times(cluster: str, runs: Mapping[str, Sequence[Outcome]]) -> Iterator[Line]:
    for name, each in runs.items():
        median = Outcome._make(map(statistics.median, zip(*each, strict=True)))
        notes = [
            _range([run.seconds for run in each]),
            f"seed 0: {each[0].seconds:.0f}" if each[1:] else "",
            f"{median.epochs:.0f} epochs",
            f"test accuracy {median.accuracy:.1f} %" if median.reached else "",
            f"computes {median.computing:.0f} % of the time",
        ]
        yield Line(
            section=f"Time to a training loss of {LOSS}: {cluster}",
            name=name if all(run.reached for run in each) else f"{name}: not always reached in",
            ours=median.seconds,
            unit="s",
            kind="beside",
            note="; ".join(filter(None, notes)),
        )


def _claims(cluster: str, ashl: Sequence[Outcome], adsp: Sequence[Outcome]) -> Iterator[Line]:
    """Where only ADSP falls short of the loss, the saving is at least the one shown."""
    section, pairs = f"ASHL against ADSP: {cluster}", list(zip(ashl, adsp, strict=True))
    saved = [100 * (1 - a.seconds / b.seconds) if a.reached and b.seconds else 0 for a, b in pairs]
    yield Line(section=section, name="time saved", ours=statistics.median(saved), unit="%",
               published=_PUBLISHED, at_least=_PUBLISHED, kind="claim", basis="trained",
               note=_range(saved), series=cluster)  # fmt: skip
    if gained := [a.accuracy - b.accuracy for a, b in pairs if a.reached and b.reached]:
        yield Line(section=section, name="test accuracy gained", ours=statistics.median(gained),
                   unit="points", at_least=0, kind="claim", basis="trained",
                   note=_range(gained, 1))  # fmt: skip
    idle = [100 - run.computing for run in adsp]
    yield Line(section=section, name="time that free exchanges would save ADSP", unit="%",
               ours=statistics.median(idle), kind="beside", note=_range(idle))  # fmt: skip
    fine = [run.fine for run in ashl]
    yield Line(section=section, name="least share of the fine stage in a run", unit="%",
               ours=min(fine), kind="beside", note=_range(fine))  # fmt: skip
    losses = [run.switched for run in ashl]
    yield Line(section=section, name="the server's loss when that stage begins", published=0.3,
               ours=statistics.median(losses), kind="beside", note=_range(losses, 2))  # fmt: skip

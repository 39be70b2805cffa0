"""ASHL against ADSP through both of its stages: a CNN with batch norm learns CIFAR-10 by heart."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import nn

from thinwire.api.reproduce._uneven_bed import BATCH, Mix, fine_share, train
from thinwire.api.reproduce.line import Line
from thinwire.methods import ADSP, ASHL, SSGD, Alone, Auto, Method, SparseLoCo
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Task
from thinwire.tasks.classification import accuracy_and_loss
from thinwire.tasks.data import CIFAR10
from thinwire.tasks.images import AbstractImages
from thinwire.tasks.models import Normalize
from thinwire.worker.batch_norm import estimate_statistics

IMAGES = 2000
SEEDS = (3, 4, 5)
"""Nothing was chosen on these."""

DENSITY = 0.03
"""Of commits and replies, in both sparse forms."""


class Bed(NamedTuple):
    """A cluster, and what is learnt on it.

    Args:
        mix: the cluster. Its times are ours; only the ratios 2:3:4 of the steps and 4:6:8 of the
            faster links are the authors'.
        fine_from: ASHL's threshold. The authors' code switches stages when the server's model has a
            loss of 0.3. The workers' running losses lag behind it, the more the longer a cycle is.
        loss: at which a run ends. The authors' code stops ASHL at 0.01, and ADSP at 0.05.
        pixels: the side of an image.
    """

    mix: Mix
    fine_from: float
    loss: float = 0.01
    pixels: int = 32


BEDS = {
    "fast links": Bed(Mix((2, 3, 4), (1.2, 1.8, 2.4), momentum=0.9), fine_from=0.6),
    "slow links": Bed(Mix((2, 3, 4), (48, 64, 80), momentum=0.9), fine_from=1.1),
    "drifting speeds": Bed(
        Mix((2, 2, 3, 3, 4, 4), (0.6, 0.6, 0.9, 0.9, 1.2, 1.2), momentum=0.9, drift=100),
        fine_from=0.6,
        loss=0.05,
        pixels=16,
    ),
}
"""The last was fixed when only one machine and synchronous SGD had run on it."""

ALONE, SYNCHRONOUS = "the fastest machine alone", "synchronous SGD"

LENGTHS: dict[str, Sequence[Any]] = {
    ALONE: (None,),
    "auto": (None,),
    SYNCHRONOUS: ("equal", "by_speed"),
    "sparseloco": (2, 4, 8),
    "ADSP": (2, 8, 16),
    "ASHL": ((4, 1), (8, 2), (16, 4)),
}
"""What is tuned beside the learning rate: the split of the batch, the steps of a round, the slowest
worker's steps in the cycle at which ADSP's search starts, and in a coarse and a fine cycle."""

_FORMS: dict[str, dict[str, Any]] = {
    "ADSP, accumulating": {"local": "accumulate"},
    "ADSP, sparse": {"density": DENSITY, "down": "topk"},
    "ASHL, sparse": {"density": DENSITY, "coarse_density": DENSITY, "down": "topk"},
}
"""Each is tuned by itself."""

_VARIANTS: dict[str, dict[str, Any]] = {
    "ADSP, no search": {"rate": "fixed", "target": 0.0},
    "ASHL, coarse stage only": {"threshold": 1e-9},
    "ASHL, fine stage only": {"threshold": 1e9},
    "ASHL, no compression": {"density": 1.0},
}
"""Each has its method's settings and one seed, on the clusters with steady speeds."""

_MOST_EPOCHS, _WATCHED, _PUBLISHED = 100, 512, 35
_SOONER = 1  # percent; a run that misses the loss saves 0 at most


class _ChannelsLast(nn.Module):
    """In this layout a CPU pools and convolves a third faster."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x.contiguous(memory_format=torch.channels_last)


@dataclass(frozen=True, kw_only=True)
class Memorised(AbstractImages):
    """CIFAR-10 by a CNN with batch norm, evaluated by its loss on the first training images.

    The test accuracy is computed once that loss has reached `goal`. Before, it is given as 0.
    The model first shrinks the images to `pixels`.
    """

    name = "cifar10-bn"
    source = CIFAR10
    goal: float = 0.01
    pixels: int = 32

    def model(self) -> nn.Module:
        """As `Task.model`."""
        layers: list[nn.Module] = [_ChannelsLast(), Normalize([0.5] * 3, [0.25] * 3)]
        if self.pixels < 32:
            layers.append(nn.AvgPool2d(32 // self.pixels))
        for inputs, outputs in itertools.pairwise((3, 16, 32, 64)):
            convolution = nn.Conv2d(inputs, outputs, 3, padding=1, bias=False)
            layers += [convolution, nn.MaxPool2d(2), nn.BatchNorm2d(outputs), nn.ReLU()]
        head = nn.Flatten(), nn.Linear(self.pixels**2, 128), nn.ReLU(), nn.Linear(128, 10)
        return nn.Sequential(*layers, *head)

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """As `Task.evaluate`."""
        # A server's model gets fresh statistics, so no baseline is tested with lagging ones.
        estimate_statistics(model, self.loss, self.train_data, BATCH)
        x, y = self.train_data()
        _, loss = accuracy_and_loss(model, (x[:_WATCHED], y[:_WATCHED]), BATCH)
        if not loss <= self.goal:
            return 0.0, loss
        return accuracy_and_loss(model, self.test_data(), BATCH)[0], loss


def memorised(data: Path, cluster: str) -> Memorised:
    """The task of one of `BEDS`, with all test images."""
    bed = BEDS[cluster]
    return Memorised(data=data, train_limit=IMAGES, goal=bed.loss, pixels=bed.pixels)


class Setting(NamedTuple):
    """A learning rate, and an index into the method's `LENGTHS`."""

    lr: float
    length: int


TUNED: dict[str, dict[str, Setting]] = {
    "fast links": {"ADSP": Setting(0.025, 0), "ASHL": Setting(0.05, 0)},
    "slow links": {
        "ADSP": Setting(0.025, 1),
        "ASHL": Setting(0.0125, 2),
        "ADSP, sparse": Setting(0.025, 1),
        "ASHL, sparse": Setting(0.025, 2),
        ALONE: Setting(0.0125, 0),
    },
    "drifting speeds": {
        "ADSP": Setting(0.05, 0),
        "ASHL": Setting(0.025, 0),
        SYNCHRONOUS: Setting(0.025, 1),
        ALONE: Setting(0.00625, 0),
    },
}
"""What benchmarks/published/ashl_cifar.py has found."""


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


def family(name: str) -> str:
    """The method of which a name is a form or a variant."""
    return name.partition(",")[0]


def method_of(name: str, setting: Setting, bed: Bed) -> Method:
    """A method, or one of its forms or variants, with the length of a setting."""
    own, length = (_FORMS | _VARIANTS).get(name, {}), LENGTHS[family(name)][setting.length]
    if family(name) == "ADSP":
        trip = 2 * max(bed.mix.transfers) * min(1, 2 * own.get("density", 1))
        cycle = length * max(bed.mix.steps) + trip
        return ADSP(check=4 * cycle, commits=4, **{"target": bed.loss, **own})
    if family(name) == "ASHL":
        return ASHL(coarse=length[0], fine=length[1], **{"threshold": bed.fine_from, **own})
    if name == "sparseloco":
        return SparseLoCo(every=length, density=1 / 16, pace="speed")
    return {ALONE: Alone, SYNCHRONOUS: SSGD, "auto": Auto}[name]()


def trial(
    task: Task, cluster: str, name: str, setting: Setting, seed: int, seconds: float = math.inf
) -> Outcome:
    """Train with a method on one of `BEDS` until its loss or a time is reached."""
    bed, length = BEDS[cluster], LENGTHS[family(name)][setting.length]
    mix, method = bed.mix, method_of(name, setting, bed)
    settings = TrainSettings(
        batch=BATCH,
        split=length if name == SYNCHRONOUS else "equal",
        epochs=_MOST_EPOCHS,
        evals=_MOST_EPOCHS,
        lr=setting.lr,
        momentum=mix.momentum,
    )
    machines = mix.cluster(task, seed, served=bool(method.num_servers))
    run = train(method, task, machines, settings, seed, bed.loss, seconds)
    last, capacity = run.evals[-1], sum(BATCH / step for step in mix.steps)
    fine = fine_share(run) if last.time else 0.0
    switched = next(each for each in run.evals if each.time >= (1 - fine) * last.time)
    return Outcome(
        seconds=last.time,
        reached=last.loss <= bed.loss,
        accuracy=100 * last.accuracy,
        epochs=last.samples / task.num_train,
        computing=100 * last.samples / capacity / last.time if last.time else 0.0,
        fine=100 * fine,
        switched=switched.loss,
    )


Trial: TypeAlias = Callable[[str, Setting, int], Outcome]
"""Gives the run of a method with a setting and a seed."""


def compare(
    cluster: str, tuned: Mapping[str, Setting], run: Trial, seeds: Sequence[int] = SEEDS
) -> list[Line]:
    """The methods at their settings on one of `BEDS`, and the claims that these runs decide."""
    runs = {name: [run(name, setting, seed) for seed in seeds] for name, setting in tuned.items()}
    for name in () if BEDS[cluster].mix.drift else _VARIANTS:
        runs[name] = [run(name, tuned[family(name)], seeds[0])]
    return [*_times(cluster, runs), *_against_adsp(cluster, runs), *_against_one(cluster, runs)]


def _range(values: Sequence[float], digits: int = 0) -> str:
    return f"{min(values):.{digits}f} to {max(values):.{digits}f} by seed" if values[1:] else ""


def _times(cluster: str, runs: Mapping[str, Sequence[Outcome]]) -> Iterator[Line]:
    bed = BEDS[cluster]
    for name, each in runs.items():
        median = Outcome._make(map(statistics.median, zip(*each, strict=True)))
        accuracies = [run.accuracy for run in each if run.reached]
        notes = [
            _range([run.seconds for run in each]),
            f"first seed: {each[0].seconds:.0f}" if each[1:] else "",
            f"{median.epochs:.0f} epochs",
            f"test accuracy {statistics.median(accuracies):.1f} %" if accuracies else "",
            _range(accuracies, 1),
        ]
        yield Line(
            section=f"Time to a training loss of {bed.loss}: {cluster}",
            name=name if all(run.reached for run in each) else f"{name}: not always reached in",
            ours=median.seconds,
            unit="s",
            kind="beside",
            note="; ".join(filter(None, notes)),
        )


def _saved(ours: Sequence[Outcome], theirs: Sequence[Outcome]) -> dict[str, Any]:
    """A line's figure, seed by seed. Where only `theirs` falls short of the loss, the saving is at
    least the one shown."""
    pairs = zip(ours, theirs, strict=True)
    saved = [100 * (1 - a.seconds / b.seconds) if b.seconds else 0.0 for a, b in pairs]
    saved = [x if run.reached else min(x, 0.0) for x, run in zip(saved, ours, strict=True)]
    return {"ours": statistics.median(saved), "unit": "%", "note": _range(saved)}


def _against_adsp(cluster: str, runs: Mapping[str, Sequence[Outcome]]) -> Iterator[Line]:
    """The paper claims a higher accuracy. Of our sparse form we ask that it lose no more than the
    range of ADSP's seeds."""
    adsp = runs["ADSP"]
    accuracies = [run.accuracy for run in adsp if run.reached] or [0.0]
    may_lose = {"ASHL": 0, "ASHL, sparse": round(max(accuracies) - min(accuracies), 2)}
    for name in (name for name in may_lose if name in runs):
        line = partial(Line, section=f"{name} against ADSP: {cluster}", kind="beside")
        claim, ashl = partial(line, kind="claim", basis="trained"), runs[name]
        yield claim(name="time saved", published=_PUBLISHED, at_least=_PUBLISHED, series=name,
                    **_saved(ashl, adsp))  # fmt: skip
        pairs = zip(ashl, adsp, strict=True)
        if gained := [a.accuracy - b.accuracy for a, b in pairs if a.reached and b.reached]:
            yield claim(name="test accuracy gained", ours=statistics.median(gained), unit="points",
                        at_least=-may_lose[name], note=_range(gained, 1))  # fmt: skip
        other = "ADSP, accumulating" if name == "ASHL" else "ADSP, sparse"
        if other in runs:
            yield line(name=f"time saved against '{other}'", **_saved(ashl, runs[other]))
        fine, losses = [run.fine for run in ashl], [run.switched for run in ashl]
        yield line(name="least share of the fine stage in a run", ours=min(fine), unit="%",
                   note=_range(fine))  # fmt: skip
        yield line(name="the server's loss when that stage begins", published=0.3,
                   ours=statistics.median(losses), note=_range(losses, 2))  # fmt: skip


def _against_one(cluster: str, runs: Mapping[str, Sequence[Outcome]]) -> Iterator[Line]:
    """Only the cluster with drift is meant to be worth distributing over, so only it is judged."""
    if ALONE not in runs:
        return
    line = partial(Line, section=f"Time saved against {ALONE}: {cluster}", kind="beside")
    for name in (name for name in runs if name != ALONE and name not in _VARIANTS):
        saved = _saved(runs[name], runs[ALONE])
        if BEDS[cluster].mix.drift and name in (SYNCHRONOUS, "ASHL"):
            yield line(name=name, kind="claim", basis="trained", at_least=_SOONER, **saved)
        else:
            yield line(name=name, **saved)

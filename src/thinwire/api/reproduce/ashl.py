"""ASHL against both forms of ADSP: time to one training loss on uneven machines."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import ClassVar, cast

from thinwire.api.reproduce import _ashl_stages as stages
from thinwire.api.reproduce._uneven_bed import BATCH, Mix, Trained, fashion, fine_share, train
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.errors import InputError
from thinwire.methods import (
    ADSP,
    ASHL,
    Paper,
)
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Task
from thinwire.tasks.data import CIFAR10

SAMPLES, LOSS = 2048, 0.3

MIXES = {
    "3 workers, steps of 2:3:4": Mix((2, 3, 4), (1.2, 1.8, 2.4)),
    "9 workers, steps of 2:3:4": Mix((2, 3, 4) * 3, (1.2, 1.8, 2.4) * 3),
    "4 workers, one straggler": Mix((2, 2, 2, 6), (1.2,) * 4),
    "4 workers, slow links": Mix((2, 2, 2, 2), (1.2, 2.4, 4.8, 9.6)),
    "5 workers, the fast on slow links": Mix((2, 2, 3, 4, 4), (4.8, 4.8, 2.4, 1.2, 1.2)),
}
"""The times are ours. The authors' code has only the ratios of the first cluster: it slows
computing down 2, 3 and 4 times, and links 4, 6 and 8 times."""

_TUNED = {
    "ASHL": (0.3, 2),
    "ASHL as released": (0.3, 2),
    "ADSP": (0.45, 2),
    "ADSP, no search": (0.3, 2),
    "ADSP, accumulating": (0.1, 1),
}


@dataclass(frozen=True)
class ASHLPaper:
    """Three workers whose speeds have the authors' ratios, and a server of its own.

    Args:
        data: a folder with CIFAR-10, for both stages on three clusters, which takes 20 minutes.
            Otherwise the coarse stage learns Fashion-MNIST, from here or from the system's package.

    Example:
        >>> ASHLPaper().name
        'ashl'
    """

    data: Path | None = None

    name: ClassVar[str] = "ashl"
    title: ClassVar[str] = "ASHL: 35 % less time than ADSP to the same loss"
    paper: ClassVar[Paper] = cast(Paper, ASHL.paper)

    def run(self) -> Result:
        """See `Reproduction`."""
        if self.data is not None and _has_cifar(self.data):
            return self._both_stages(self.data)
        return self._coarse_stage()

    def _both_stages(self, data: Path) -> Result:
        notes = (
            f"A CNN with batch norm learns {stages.IMAGES:,} images of CIFAR-10 by SGD with "
            "momentum at a constant rate, and is tested on 10,000. The authors' code trains "
            "VGG-16. Times are virtual.",
            "Steps take 2, 3 and 4 s. Sending the model takes 1.2 to 2.4 s on the fast links, "
            "and 48 to 80 s on the slow links. These times are ours: the authors' code has only "
            "the ratios of the steps and of the fast links.",
            "The cluster with drifting speeds has six workers on links twice as fast. Every 100 s, "
            "each draws a speed from half to double.",
            f"'Sparse' goes beyond the papers: commits and replies have {stages.DENSITY:.0%} of "
            "the entries.",
            "Figures are medians of three seeds. Variants have their method's settings, and one.",
            "benchmarks/published/ashl_cifar.py has tuned each method alike on another seed.",
        )
        lines: list[Line] = []
        for cluster, tuned in stages.TUNED.items():
            run = partial(stages.trial, stages.memorised(data, cluster), cluster)
            lines += stages.compare(cluster, tuned, run)
        return result_of(self, lines, notes)

    def _coarse_stage(self) -> Result:
        notes = (
            f"A network with one hidden layer learns {SAMPLES:,} images of Fashion-MNIST by plain "
            "SGD at a constant rate. The authors' code trains VGG-16 on CIFAR-10 with momentum.",
            "'ADSP, accumulating' is the form in ASHL's repository, which takes no local steps. "
            "'ADSP, no search' keeps its tuned commit rate.",
            "benchmarks/published/uneven.py has tried nine settings of each method on another "
            "seed, and adds four clusters of 4 to 9 workers.",
        )
        task = fashion(self.data, "mlp", SAMPLES)
        lines = compare(task, MIXES["3 workers, steps of 2:3:4"], _TUNED)
        untested = (
            "the two stages together. These runs end at the loss at which the authors' fine stage "
            "begins; --data with a folder of CIFAR-10 trains on",
        )
        return result_of(self, resting_on("trained", lines), notes, untested)


def _has_cifar(folder: Path) -> bool:
    try:
        CIFAR10.find(folder)
    except InputError:
        return False
    return True


def trial(
    task: Task, mix: Mix, name: str, lr: float, length: int, seed: int, seconds: float = math.inf
) -> Trained:
    """One training until the loss or a time is reached; cycles have a `length` of 1, 2 or 3."""
    ashl = partial(ASHL, coarse=4 * length * mix.stretch, fine=length * mix.stretch)
    adsp = partial(ADSP, check=mix.check, floor=mix.check / 6, commits=2 ** (3 - length))
    method = {
        "ASHL": ashl(),
        "ASHL as released": ashl(variant="released", threshold=1.25 * LOSS),
        "ADSP": adsp(target=LOSS),
        "ADSP, no search": adsp(rate="fixed"),
        "ADSP, accumulating": adsp(target=LOSS, local="accumulate"),
    }[name]
    settings = TrainSettings(
        batch=BATCH, epochs=48 * len(mix.steps), evals=380, lr=lr, momentum=mix.momentum
    )
    return train(method, task, mix.cluster(task, seed), settings, seed, LOSS, seconds)


def compare(
    task: Task, mix: Mix, tuned: Mapping[str, tuple[float, int]], seeds: int = 3
) -> Iterator[Line]:
    """Time and accuracy of each method at its learning rate and cycle length."""
    times, accuracies, by_seed = {}, {}, {}
    for name, settings in tuned.items():
        runs = [trial(task, mix, name, *settings, seed) for seed in range(seeds)]
        by_seed[name] = [run.time_to(LOSS) for run in runs]
        runs.sort(key=lambda run: run.time_to(LOSS))
        median = runs[seeds // 2]
        times[name] = median.time_to(LOSS)
        accuracies[name] = statistics.median(100 * run.evals[-1].accuracy for run in runs)
        note = f"{runs[0].time_to(LOSS):.0f} to {runs[-1].time_to(LOSS):.0f}"
        if name.startswith("ASHL"):
            note += f"; {100 * fine_share(median):.0f} % of the median run is fine stage"
        if name.startswith("ADSP") and median.values:
            searched = median.values[-1].values["search_seconds"]
            note += f"; {median.evals[-1].time // mix.check:.0f} checks, {searched:.0f} s in search"
        yield Line(
            section=f"Time to a training loss of {LOSS}, median of {seeds} seeds",
            name=name if times[name] < math.inf else f"{name}: not reached in",
            ours=median.evals[-1].time,
            unit="s",
            kind="beside",
            note=note,
        )
    for ours in ("ASHL", "ASHL as released"):
        for theirs in ("ADSP", "ADSP, accumulating"):
            line = partial(Line, name=f"{ours} against {theirs}", kind="claim")
            saved = 100 * (1 - times[ours] / times[theirs]) if times[ours] < math.inf else 0.0
            pairs = zip(by_seed[ours], by_seed[theirs], strict=True)
            each = [100 * (1 - a / b) for a, b in pairs if a < math.inf]
            note = f"{min(each):.0f} to {max(each):.0f} seed by seed" if each else ""
            yield line(
                section="Time saved",
                ours=saved,
                unit="%",
                published=35,
                at_least=35,
                series=ours,
                note=note,
            )
            gained = accuracies[ours] - accuracies[theirs]
            yield line(
                section="Test accuracy gained at that loss", ours=gained, unit="points", at_least=0
            )

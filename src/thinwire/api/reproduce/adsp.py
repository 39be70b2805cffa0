"""ADSP: time to a loss beside its baselines, equal commits, and the best commit rate."""

from __future__ import annotations

import math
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
    ADSP,
    SSP,
    AdaComm,
    BackupWorkers,
    LocalSGD,
    Method,
    Paper,
)
from thinwire.methods.adsp import implicit_momentum
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Task

SAMPLES, LOSS = 2048, 0.3

_STEPS, _TRANSFER = (0.16, 0.13, 0.49), 0.25
_CHECK = 6.0
_FAR = 100.0  # stands for the ratio to a run that never reached the loss
_RATES = (0.125, 0.5, 2, 8)
_SAVED = {"BSP": 91.9, "SSP": 85.0, "AdaComm": 31.6, "fixed AdaComm": 50.0}

CONTENDERS: Mapping[str, Method] = {
    "ADSP": ADSP(check=_CHECK, commits=1, floor=_CHECK / 6, target=LOSS),
    "BSP": BackupWorkers(spare=0),
    "SSP": SSP(bound=40),
    "AdaComm": AdaComm(every=40, check=120),
    "fixed AdaComm": LocalSGD(every=40),
    **{f"ΔC = {rate}": ADSP(check=_CHECK / rate, commits=1, rate="fixed") for rate in _RATES},
}

_TUNED = {
    "ADSP": 0.3,
    "BSP": 0.45,
    "SSP": 0.2,
    "AdaComm": 0.3,
    "fixed AdaComm": 0.2,
    "ΔC = 0.125": 0.2,
    "ΔC = 0.5": 0.2,
    "ΔC = 2": 0.3,
    "ΔC = 8": 0.45,
}


@dataclass(frozen=True)
class ADSPPaper:
    """Three workers with the step times of the authors' lab cluster, and a server of its own.

    Args:
        data: Fashion-MNIST's folder, if the system's package is not installed.

    Example:
        >>> ADSPPaper().name
        'adsp'
    """

    data: Path | None = None

    name: ClassVar[str] = "adsp"
    title: ClassVar[str] = "ADSP: sooner than BSP, SSP and AdaComm, with a best commit rate"
    paper: ClassVar[Paper] = cast(Paper, ADSP.paper)

    def run(self) -> Result:
        """See `Reproduction`."""
        notes = (
            f"A network with one hidden layer learns {SAMPLES:,} images of Fashion-MNIST. Check "
            "period and commit time are about a tenth of the authors', so only the sign of a "
            "saving is judged. Published figures are from the authors' plotting scripts.",
            "The implicit momentum is the theorem's formula, not a measurement.",
            "benchmarks/published/uneven.py has tuned the learning rate of each line on another "
            "seed.",
        )
        lines = compare(fashion(self.data, "mlp", SAMPLES), _TUNED)
        return result_of(self, resting_on("trained", lines), notes)


def trial(task: Task, name: str, lr: float, seed: int, seconds: float = math.inf) -> Trained:
    """One training until the loss or a time is reached."""
    cluster = cluster_of(task, _STEPS, [_TRANSFER] * 3, server=_TRANSFER / 3)
    settings = TrainSettings(batch=BATCH, epochs=150, evals=320, lr=lr, momentum=0)
    return train(CONTENDERS[name], task, cluster, settings, seed, LOSS, seconds)


def _saved(ours: float, theirs: float) -> float:
    """Percent of their time; −100 if our run never reached the loss."""
    return 100 * (1 - ours / theirs) if ours < math.inf else -100.0


def compare(task: Task, tuned: Mapping[str, float], seeds: int = 3) -> Iterator[Line]:
    """Each method at its learning rate."""
    times = {
        name: statistics.median(trial(task, name, lr, seed).time_to(LOSS) for seed in range(seeds))
        for name, lr in tuned.items()
    }
    for name, published in _SAVED.items():
        yield Line(
            section=f"Time saved to a training loss of {LOSS}, median of {seeds} seeds",
            name=f"against {name}",
            ours=_saved(times["ADSP"], times[name]),
            published=published,
            unit="%",
            kind="claim",
            at_least=0,
            series="ADSP",
        )
    line = partial(Line, section="Time against the commit rate is U-shaped")
    curve = {name: time for name, time in times.items() if name.startswith("ΔC")}
    for name, time in {**curve, "with the search": times["ADSP"]}.items():
        if time < math.inf:
            yield line(name=name, ours=time, unit="s", kind="beside")
    first, *middle, last = curve.values()
    ratio = min(_FAR, min(first, last) / min(middle)) if min(middle) < math.inf else 0.0
    yield line(name="the better end over the best between", ours=ratio, kind="claim", at_least=1)
    yield Line(
        section="Implicit momentum",
        name="18 workers at the authors' best rate, ΔC = 5",
        ours=implicit_momentum(1.0, 5, [20.0] * 18),
        published=0.15,
        kind="beside",
    )

"""`auto` as typed on slow links: its final held-out loss beside DDP's, and its time.

    python benchmarks/choosing/advice.py

Each workload trains at half, once and twice DDP's best learning rate, with equally many samples, a
warm-up and a cosine decay. The machines are simulated. Finished runs are kept in
benchmarks/results/advice.jsonl with thinwire's version.

DDP's best rate is found on seed 0. The limits of the gap were chosen on seeds 1, 2, 6 and 7.

`make bench` leaves this script out: its runs are stored.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import io
import math
import statistics
import sys
import warnings
from pathlib import Path
from typing import NamedTuple

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire
from choosing._advice_runs import STEP_TIME, job_for
from choosing._advice_workloads import WORKLOADS
from common._stored_rows import Row, StoredRows
from common._tables import markdown
from thinwire.errors import NonFiniteError, WorkerFailedError
from thinwire.report.record import Eval, Line
from thinwire.run.experiment import resolve_auto, run_virtual

RESULTS = Path(__file__).resolve().parents[1] / "results/advice.jsonl"
NEAR = {2: 2.0, 4: 3.0}
"""Percent above DDP's loss that count as near it, in the mean of the seeds; by the ranks."""
UNSTABLE = 1.5
"""DDP is unstable at a rate at which some seed ends so many times as high as at its best rate."""
SEEDS = (3, 4, 5)
TITLES = {
    "gpt": "GPT",
    "lora": "LoRA",
    "rec": "large embeddings",
    "full-on-4": "full fine-tune",
    "cloze-on-4": "CNN with batch norm",
    "gpt-on-4": "GPT",
    "gru": "GRU",
    "cloze-by-sgd": "CNN with batch norm, SGD",
    "encoder-on-4": "transformer's encoder",
    "steep-gpt": "GPT on made-up text",
    "steep-gpt-on-4": "GPT on made-up text",
    "head": "linear head, SGD",
    "head-on-4": "linear head, SGD",
    "student": "two layers, SGD",
    "student-on-4": "two layers, SGD",
    "bottleneck": "autoencoder",
    "bottleneck-on-4": "autoencoder",
}


class Setting(NamedTuple):
    """The learning rate over DDP's best, and the steps that a full exchange takes."""

    factor: float
    exchange: int
    is_distant: bool = False

    @property
    def title(self) -> str:
        return f"{self.factor:g} ×, {self.exchange}" + ", distant" * self.is_distant


SETTINGS = {
    2: (
        Setting(0.5, 20),
        Setting(0.5, 20, is_distant=True),
        Setting(0.5, 80),
        Setting(1, 20),
        Setting(1, 80),
        Setting(1, 300),
        Setting(2, 20),
        Setting(2, 80),
    ),
    4: (Setting(0.5, 20), Setting(1, 20), Setting(1, 80), Setting(2, 20)),
}
"""By the ranks."""


class Case(NamedTuple):
    """A workload in a setting, as the mean of the seeds.

    Attributes:
        above: percent above DDP's loss, or None where DDP is unstable.
        time: the training's time over that of its steps alone.
        waits: whether the steps have waited for their rounds with some seed.
    """

    above: float | None
    time: float
    waits: bool

    @property
    def cell(self) -> str:
        if self.above is None:
            return "–"
        loss = f"{round(self.above, 1) + 0:+.1f}".replace("-", "−")
        return f"{loss} ({self.time:.1f} ×)" if self.waits or self.time > 1.15 else loss


def train(
    workload: str, lr: float, method: str, exchange: int, is_distant: bool, seed: int, version: str
) -> Row:
    """One training's final loss, which is None if it diverges, its seconds, and its method."""
    work = WORKLOADS[workload]._replace(lr=lr)
    job = resolve_auto(job_for(work, method, exchange, seed, is_distant), work.task)
    lines: list[Line] = []
    with (
        warnings.catch_warnings(action="ignore"),
        contextlib.redirect_stderr(io.StringIO()) as told,
    ):
        try:
            seconds = run_virtual(job, work.task, lines.append).time
        except WorkerFailedError as error:
            if not isinstance(error.__cause__, NonFiniteError):
                raise
            return {"loss": None, "seconds": 0.0, "method": repr(job.method), "waits": False}
    loss = [line.loss for line in lines if isinstance(line, Eval)][-1]
    return {
        "loss": float(f"{loss:.5g}") if math.isfinite(loss) else None,
        "seconds": round(seconds, 2),
        "method": repr(job.method),
        "waits": "waits for its own round" in told.getvalue(),
    }


def run_of(rows: StoredRows, **settings: object) -> Row:
    """The stored run, or else a new one by this version."""
    return rows.get(settings, functools.partial(train, **settings))


def ddps_loss(rows: StoredRows, workload: str, lr: float, seed: int) -> float:
    """The loss of exact gradients depends on neither link nor version."""
    link = {"exchange": 1, "is_distant": False}
    run = run_of(rows, workload=workload, lr=lr, method="ssgd", **link, seed=seed, version="")
    return run["loss"] or math.inf


def best_rate(rows: StoredRows, workload: str) -> float:
    """DDP's, among the doublings and halvings of the workload's rate."""
    lr = WORKLOADS[workload].lr
    for factor in (2, 0.5):
        while ddps_loss(rows, workload, factor * lr, 0) < ddps_loss(rows, workload, lr, 0):
            lr *= factor
    return lr


def case(rows: StoredRows, workload: str, setting: Setting) -> Case:
    best = best_rate(rows, workload)
    lr = setting.factor * best
    exact = [ddps_loss(rows, workload, lr, seed) for seed in SEEDS]
    if max(exact) > UNSTABLE * ddps_loss(rows, workload, best, 0):
        return Case(None, math.nan, False)
    link = {"exchange": setting.exchange, "is_distant": setting.is_distant}
    own = {"workload": workload, "lr": lr, "method": "auto", **link}
    runs = [run_of(rows, **own, seed=seed, version=thinwire.__version__) for seed in SEEDS]
    ratios = [(run["loss"] or math.inf) / loss for run, loss in zip(runs, exact, strict=True)]
    seconds = statistics.fmean(run["seconds"] for run in runs)
    return Case(
        above=100 * (statistics.fmean(ratios) - 1),
        time=seconds / WORKLOADS[workload].steps / STEP_TIME,
        waits=any(run["waits"] for run in runs),
    )


def summary(ranks: int, cases: list[Case]) -> str:
    above = [each.above for each in cases if each.above is not None]
    return (
        f"On {ranks} ranks, {sum(x <= NEAR[ranks] for x in above)} of {len(above)} settings end "
        f"within {NEAR[ranks]:g} % of DDP's loss, and the highest ends {max(above):.1f} % above "
        f"it. The steps wait in {sum(each.waits for each in cases)}."
    )


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--workloads", nargs="+", choices=TITLES, default=list(TITLES))
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    rows = StoredRows(options.results)
    for ranks in sorted({WORKLOADS[workload].machines for workload in options.workloads}):
        table, cases = [], []
        for workload in (x for x in options.workloads if WORKLOADS[x].machines == ranks):
            own = {setting.title: case(rows, workload, setting) for setting in SETTINGS[ranks]}
            cells = {title: each.cell for title, each in own.items()}
            rate = f"{best_rate(rows, workload):g}"
            table.append({"training": TITLES[workload], "best rate": rate} | cells)
            cases += own.values()
        print(f"{summary(ranks, cases)}\n\n{markdown(table)}\n")


if __name__ == "__main__":
    main()

"""Tune and compare the methods of `thinwire reproduce ashl --data CIFAR10`.

    python benchmarks/published/ashl_cifar.py --data PATH     makes the runs that are missing
    python benchmarks/published/ashl_cifar.py                 shows the stored runs, trains nothing

All methods are tuned alike, on a seed that is not reported. Each tries its lengths of a cycle, and
then doubles or halves its learning rate until both neighbours are slower. A trial ends when it can
no longer win. The best setting then runs on three other seeds. Each finished run is added to
benchmarks/results/ashl_cifar.jsonl and is not made again.

`make bench` leaves this script out: it trains for an hour or more.
"""

from __future__ import annotations

import argparse
import math
import sys
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._stored_rows import Row, StoredRows
from thinwire._base.allocator import keep_freed_memory
from thinwire.api.reproduce import _ashl_stages as stages
from thinwire.api.reproduce._ashl_stages import ALONE, SYNCHRONOUS, Outcome, Setting

RESULTS = Path(__file__).parents[1] / "results" / "ashl_cifar.jsonl"
TUNING_SEED = 100

_SERVED = ("ASHL", "ADSP", "ASHL, sparse", "ADSP, sparse")
METHODS = {
    "slow links": (*_SERVED, ALONE, "sparseloco"),
    "drifting speeds": (ALONE, SYNCHRONOUS, *_SERVED, "sparseloco", "ADSP, accumulating"),
    "fast links": ("ASHL", "ADSP"),
}

task_of = cache(stages.memorised)


@dataclass(frozen=True)
class Runs:
    """The runs on one cluster: the stored ones, and with `data` the others too."""

    cluster: str
    stored: StoredRows
    data: Path | None

    def get(self, method: str, setting: Setting, seed: int, limit: float | None = None) -> Outcome:
        """A run that ends after `limit` seconds at the latest."""
        key = {"cluster": self.cluster, "images": stages.IMAGES}
        key |= {"loss": stages.BEDS[self.cluster].loss, "method": method, **setting._asdict()}
        make = partial(self._make, method, setting, seed, limit or math.inf)
        return Outcome(**self.stored.get(key | {"limit": limit, "seed": seed}, make))

    def _make(self, method: str, setting: Setting, seed: int, limit: float) -> Row:
        if self.data is None:
            sys.exit(f"A run of {method} is not stored yet. Give --data to make it.")
        task = task_of(self.data, self.cluster)
        outcome = stages.trial(task, self.cluster, method, setting, seed, limit)
        return {key: round(value, 2) for key, value in outcome._asdict().items()}


def first_rate(cluster: str, method: str) -> float:
    """Where the search begins; a good guess only saves trials."""
    if method in ("ADSP", "ASHL") and cluster != "drifting speeds":
        return 0.05
    return {ALONE: 0.0125, "ADSP, accumulating": 0.00625}.get(method, 0.025)


def tune(runs: Runs, method: str) -> Setting:
    """The setting that reaches the loss soonest; the first one if none reaches it."""
    lengths = range(len(stages.LENGTHS[stages.family(method)]))
    best = first = Setting(first_rate(runs.cluster, method), 0)
    limit = None

    def wins(setting: Setting) -> bool:
        nonlocal best, limit
        outcome = runs.get(method, setting, TUNING_SEED, limit)
        reached = "" if outcome.reached else "not reached in "
        print(f"  {method}, {setting}: {reached}{outcome.seconds:.0f} s", flush=True)
        if won := outcome.reached and outcome.seconds < (limit or math.inf):
            best, limit = setting, outcome.seconds
        return won

    for length in reversed(lengths):
        wins(first._replace(length=length))
    for factor in (2, 0.5):
        while wins(best._replace(lr=best.lr * factor)):
            pass
        if best.lr != first.lr:
            break
    return best


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--data", type=Path, help="CIFAR-10, as for `thinwire run --task cifar10`")
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    keep_freed_memory()
    torch.set_num_threads(1)
    for cluster, methods in METHODS.items():
        runs = Runs(cluster, StoredRows(options.results), options.data)
        print(cluster)
        tuned = {method: tune(runs, method) for method in methods}
        print(f"  the best: {tuned}")
        for line in stages.compare(cluster, tuned, runs.get):
            verdict = {None: "", True: ", holds", False: ", does not hold"}[line.holds]
            figure = f"{line.ours:.4g} {line.unit}{verdict}"
            print(f"{line.section} | {line.name} | {figure} | {line.note}", flush=True)


if __name__ == "__main__":
    main()

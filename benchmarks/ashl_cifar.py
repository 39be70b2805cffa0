"""Tune ASHL and ADSP for `thinwire reproduce ashl --data CIFAR10`.

    python benchmarks/ashl_cifar.py --data PATH     makes the trials that are missing
    python benchmarks/ashl_cifar.py                 shows the stored trials, trains nothing

On each cluster, both methods try three lengths of a cycle, and then three more learning rates with
the best length, on a seed that is not reported. A trial ends when it can no longer win. Each
finished trial is added to benchmarks/results/ashl_cifar.jsonl and is not made again.
"""

from __future__ import annotations

import argparse
import itertools
import math
import sys
from functools import cache, partial
from pathlib import Path

import torch

from _stored_rows import Row, StoredRows
from thinwire._base.allocator import keep_freed_memory
from thinwire.reproduce import _ashl_stages as stages

RESULTS = Path(__file__).parent / "results" / "ashl_cifar.jsonl"
RATES, LENGTHS, SEED = (0.05, 0.1, 0.025, 0.0125), (2, 1, 0), 100

task_of = cache(stages.memorised)


def trial(settings: Row, data: Path | None) -> Row:
    """Make one run."""
    if data is None:
        sys.exit("A trial is not stored yet. Give --data to make it.")
    outcome = stages.trial(
        task_of(data),
        stages.CLUSTERS[settings["cluster"]],
        settings["method"],
        stages.Setting(settings["lr"], settings["length"]),
        SEED,
        settings["limit"] or math.inf,
    )
    return {key: round(value, 2) for key, value in outcome._asdict().items()}


def tune(cluster: str, method: str, stored: StoredRows, data: Path | None) -> stages.Setting | None:
    """The setting that reaches the loss soonest, if any reaches it."""
    best, limit = None, None
    for lr, length in [*((RATES[0], n) for n in LENGTHS), *((lr, None) for lr in RATES[1:])]:
        length = (best.length if best else LENGTHS[0]) if length is None else length
        settings = {"cluster": cluster, "images": stages.IMAGES, "loss": stages.LOSS}
        settings |= {"method": method, "lr": lr, "length": length, "limit": limit}
        result = stored.get(settings, partial(trial, settings, data))
        print(f"  {method}, rate {lr}, length {length}: {result}", flush=True)
        if result["reached"] and result["seconds"] < (limit or math.inf):
            best, limit = stages.Setting(lr, length), result["seconds"]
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
    for cluster, method in itertools.product(stages.CLUSTERS, ("ADSP", "ASHL")):
        best = tune(cluster, method, StoredRows(options.results), options.data)
        print(f"{cluster}, {method}: {best}")


if __name__ == "__main__":
    main()

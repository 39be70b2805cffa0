"""`auto` as typed on slow links: its final held-out loss beside DDP's, its time, and its warning.

    python benchmarks/choosing/advice.py

All trainings of a workload see equally many samples, with one learning rate, warm-up and cosine
decay. The machines are simulated. Finished runs are kept in benchmarks/results/advice.jsonl with
thinwire's version.

The rule was chosen on seeds 0 and 1 of the first six workloads. The last two had no part in it.

`make bench` leaves this script out: its runs are stored.
"""

from __future__ import annotations

import argparse
import functools
import statistics
import sys
import warnings
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire
from choosing._advice_runs import STEP_TIME, job_for
from choosing._advice_workloads import WORKLOADS
from common._stored_rows import Row, StoredRows
from common._tables import markdown
from thinwire.report.record import Eval, Line
from thinwire.run.experiment import resolve_auto, run_virtual

RESULTS = Path(__file__).resolve().parents[1] / "results/advice.jsonl"
NEAR = 2.0
EXCHANGES = (20, 80)
SEEDS = (3, 4)
TITLES = {
    "gpt": "GPT",
    "lora": "LoRA",
    "rec": "large embeddings",
    "full-on-4": "full fine-tune",
    "cloze-on-4": "CNN with batch norm",
    "gpt-on-4": "GPT at a high rate",
    "gru": "GRU",
    "cloze-by-sgd": "CNN with batch norm, SGD",
}


def train(workload: str, method: str, exchange: int, seed: int, version: str) -> Row:
    """One training's final loss and seconds, the method at work, and whether `auto` warns."""
    work = WORKLOADS[workload]
    job = resolve_auto(job_for(work, method, exchange, seed), work.task)
    lines: list[Line] = []
    with warnings.catch_warnings(action="ignore"):
        end = run_virtual(job, work.task, lines.append)
    return {
        "loss": round([line.loss for line in lines if isinstance(line, Eval)][-1], 5),
        "seconds": round(end.time, 2),
        "method": repr(job.method),
        "warns": bool(getattr(job.advice, "warning", "")),
    }


def run_of(rows: StoredRows, **settings: object) -> Row:
    """The stored run, or else a new one by this version."""
    return rows.get(settings, functools.partial(train, **settings))


def case(rows: StoredRows, workload: str, exchange: int, seed: int) -> Row:
    """`auto` beside exact gradients, whose loss depends neither on the link nor on the version."""
    exact = run_of(rows, workload=workload, method="ssgd", exchange=1, seed=seed, version="")
    settings = {"workload": workload, "method": "auto", "exchange": exchange, "seed": seed}
    own = run_of(rows, **settings, version=thinwire.__version__)
    return own | {"above": 100 * (own["loss"] / exact["loss"] - 1)}


def row_of(workload: str, exchange: int, cases: list[Row]) -> dict[str, str]:
    work = WORKLOADS[workload]
    seconds = statistics.fmean(each["seconds"] for each in cases)
    return {
        "training": TITLES[workload],
        "ranks": str(work.machines),
        "exchange": str(exchange),
        "loss, %": ", ".join(f"{each['above']:+.1f}" for each in cases),
        "warns": "yes" if cases[0]["warns"] else "no",
        "time over computing": f"{seconds / work.steps / STEP_TIME:.2f}",
    }


def summary(cases: list[Row]) -> str:
    near = [each for each in cases if each["above"] <= NEAR]
    silent = [each for each in cases if each["above"] > NEAR and not each["warns"]]
    return (
        f"{len(near)} of {len(cases)} runs end within {NEAR:g} % of DDP's loss, and "
        f"{sum(each['warns'] for each in near)} of those warn. {len(silent)} end higher without a "
        "warning."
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
    groups = {
        (workload, exchange): [case(rows, workload, exchange, seed) for seed in SEEDS]
        for workload in options.workloads
        for exchange in EXCHANGES
    }
    print(markdown([row_of(*key, cases) for key, cases in groups.items()]))
    print(f"\n{summary([each for cases in groups.values() for each in cases])}")


if __name__ == "__main__":
    main()

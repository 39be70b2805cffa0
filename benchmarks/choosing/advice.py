"""`auto` as typed on slow links: its final held-out loss beside DDP's, its time, and its warning.

    python benchmarks/choosing/advice.py

All trainings of a workload see equally many samples, with one learning rate, warm-up and cosine
decay. The machines are simulated. Finished runs are kept in benchmarks/results/advice.jsonl with
thinwire's version.

The rule's limits and the settings of the signs were chosen on seeds 0 and 1.

`make bench` leaves this script out: its runs are stored.
"""

from __future__ import annotations

import argparse
import functools
import statistics
import sys
import warnings
from dataclasses import replace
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
FAR = 2.5
"""Percent above DDP's loss, in the mean of the seeds, that must have had a warning."""
EXCHANGES = (20, 80, 300)
SEEDS = (3, 4, 5)
DENSE = "auto without signs"
TITLES = {
    "gpt": "GPT",
    "lora": "LoRA",
    "rec": "large embeddings",
    "full-on-4": "full fine-tune",
    "cloze-on-4": "CNN with batch norm",
    "gpt-on-4": "GPT at a high rate",
    "gru": "GRU",
    "cloze-by-sgd": "CNN with batch norm, SGD",
    "encoder-on-4": "transformer's encoder",
    "steep-gpt": "GPT on made-up text",
    "steep-gpt-on-4": "the same at a high rate",
}


def train(workload: str, method: str, exchange: int, seed: int, version: str) -> Row:
    """One training's final loss and seconds, the method at work, and whether `auto` warns."""
    work = WORKLOADS[workload]
    job = job_for(work, "auto" if method == DENSE else method, exchange, seed)
    job = resolve_auto(job, work.task)
    if method == DENSE:
        job = replace(job, method=replace(job.method, signs=False))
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


def case(rows: StoredRows, workload: str, method: str, exchange: int) -> Row:
    """The means of the seeds. The loss of exact gradients depends on neither link nor version."""
    above = []
    runs = []
    for seed in SEEDS:
        exact = run_of(rows, workload=workload, method="ssgd", exchange=1, seed=seed, version="")
        settings = {"workload": workload, "method": method, "exchange": exchange, "seed": seed}
        runs.append(run_of(rows, **settings, version=thinwire.__version__))
        above.append(100 * (runs[-1]["loss"] / exact["loss"] - 1))
    seconds = statistics.fmean(run["seconds"] for run in runs)
    return {
        "seeds": above,
        "above": statistics.fmean(above),
        "time": seconds / WORKLOADS[workload].steps / STEP_TIME,
        "warns": runs[0]["warns"],
    }


def row_of(rows: StoredRows, workload: str, exchange: int) -> dict[str, str]:
    own = case(rows, workload, "auto", exchange)
    row = {
        "training": TITLES[workload],
        "ranks": str(WORKLOADS[workload].machines),
        "exchange": str(exchange),
        "loss, %": f"{own['above']:+.1f}",
        "by seed": ", ".join(f"{each:+.1f}" for each in own["seeds"]),
        "warns": "yes" if own["warns"] else "no",
        "time over computing": f"{own['time']:.2f}",
        "loss and time without signs": "",
    }
    if exchange > min(EXCHANGES):
        dense = case(rows, workload, DENSE, exchange)
        row["loss and time without signs"] = f"{dense['above']:+.1f}, {dense['time']:.2f}"
    return row


def summary(cases: list[Row]) -> str:
    near = [each for each in cases if each["above"] <= NEAR]
    silent = [each for each in cases if each["above"] > FAR and not each["warns"]]
    return (
        f"{len(near)} of {len(cases)} rows end within {NEAR:g} % of DDP's loss, and "
        f"{sum(each['warns'] for each in near)} of those warn. {len(silent)} end more than "
        f"{FAR:g} % above it without a warning."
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
    keys = [(workload, exchange) for workload in options.workloads for exchange in EXCHANGES]
    cases = [case(rows, workload, "auto", exchange) for workload, exchange in keys]
    print(markdown([row_of(rows, *key) for key in keys]))
    print(f"\n{summary(cases)}")


if __name__ == "__main__":
    main()

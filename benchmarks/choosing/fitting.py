"""The trials on which the settings of bare names were chosen (src/thinwire/methods/_fitting.py).

    python benchmarks/choosing/fitting.py < /dev/null                      # the stored trials
    echo gpt 2 300 gtopk:density=0.05 | python benchmarks/choosing/fitting.py   # and another one

A line of the input names a workload of advice.py, the ranks, the steps and a method. Each trial
takes a few seconds on a simulated cluster, has one seed, and is kept in
benchmarks/results/fitting.jsonl. None of these trainings is a script of published/bare_names.py.

`gpt@0.02` is the workload `gpt` at another learning rate.

`make bench` leaves this script out: its runs are stored, and some need Fashion-MNIST.
"""

from __future__ import annotations

import argparse
import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from choosing._advice_runs import job_for
from choosing._advice_workloads import WORKLOADS
from common._stored_rows import Row, StoredRows
from thinwire.report.record import Eval, Line
from thinwire.run.experiment import run_virtual

RESULTS = Path(__file__).resolve().parents[1] / "results"
SEED = 20


def train(workload: str, ranks: int, steps: int, method: str) -> Row:
    """The held-out loss before and after a training, and the bytes that were sent."""
    name, _, rate = workload.partition("@")
    work = WORKLOADS[name]
    work = work._replace(machines=ranks, steps=steps, lr=float(rate or work.lr))
    lines: list[Line] = []
    end = run_virtual(job_for(work, method, 1, SEED), work.task, lines.append)
    losses = [round(line.loss, 5) for line in lines if isinstance(line, Eval)]
    return {"first": losses[0], "loss": losses[-1], "bytes": sum(end.sent) + end.server_sent}


def describe(rows: StoredRows, trial: Row) -> str:
    """A trial beside synchronous SGD. Each is made unless it is stored."""
    own, exact = (rows.get(x, partial(train, **x)) for x in (trial, trial | {"method": "ssgd"}))
    improvement = (exact["first"] - own["loss"]) / (exact["first"] - exact["loss"])
    return (
        f"{' '.join(map(str, trial.values()))}: loss {own['loss'] / exact['loss'] - 1:+.1%}, "
        f"improvement {improvement:.0%}, bytes {own['bytes'] / exact['bytes']:.1%}"
    )


def main() -> None:
    """See the module."""
    argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    ).parse_args()
    rows = StoredRows(RESULTS / "fitting.jsonl")
    for row in rows.rows():
        print(describe(rows, row["settings"]))
    for line in sys.stdin:
        workload, ranks, steps, method = line.split()
        trial = {"workload": workload, "ranks": int(ranks), "steps": int(steps), "method": method}
        print(describe(rows, trial), flush=True)


if __name__ == "__main__":
    main()

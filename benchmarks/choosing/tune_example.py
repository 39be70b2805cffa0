"""Tune the methods of the default comparison, baselines included, on one grid.

    python benchmarks/choosing/tune_example.py

Every method tries the same batches and learning rates, on a seed that no comparison reports. The
setting with the earliest simulated time to the target is in `run/_tasks/recipes.py`. A run stops
at the target, or once it is behind the method's best. It takes about seven minutes on one core.

`make bench` leaves this script out: it only chooses settings.
"""

from __future__ import annotations

import argparse
import itertools
import math
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from choosing.tune import job_of
from thinwire.cluster import load_cluster
from thinwire.errors import WorkerFailedError
from thinwire.report import Eval, Line
from thinwire.run._tasks import example
from thinwire.run._tasks.recipes import TARGETS, recipes_for
from thinwire.run.experiment import Job, run_virtual
from thinwire.run.settings import MethodSpec, assign, parse_assignments
from thinwire.tasks import Task, load_task

BATCHES = (4, 8, 16)
RATES = (0.0035, 0.006, 0.002, 0.01)
SEED = 100
LOSS = float(TARGETS[example.TASK].removeprefix("loss"))


class Decided(Exception):
    """The rest of the run cannot change its result."""


def time_to_target(job: Job, task: Task, limit: float) -> float:
    """Simulated seconds, interpolated between evaluations; infinite if not reached by `limit`."""
    evals: list[Eval] = []

    def watch(line: Line) -> None:
        if isinstance(line, Eval):
            evals.append(line)
            if line.loss <= LOSS or line.time > limit:
                raise Decided

    try:
        run_virtual(job, task, watch)
    except WorkerFailedError as error:
        if not isinstance(error.__cause__, Decided):
            raise
    before, last = evals[-2:]
    if last.loss > LOSS:
        return math.inf
    return last.time - (last.time - before.time) * (LOSS - last.loss) / (before.loss - last.loss)


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cluster", default=example.CLUSTER)
    parser.add_argument("--methods", default=",".join(example.METHODS))
    parser.add_argument("--set", action="append", default=[], dest="given")
    args = parser.parse_args()
    cluster, task = load_cluster(args.cluster), load_task(example.TASK)
    for spec in map(MethodSpec.parse, args.methods.split(",")):
        best = math.inf, "none reached the target"
        for batch, lr in itertools.product(BATCHES, RATES):
            given = {**parse_assignments(args.given), "train.batch": batch, "train.lr": lr}
            [settings] = assign([spec], given, recipes_for(example.TASK, spec.name))
            time = time_to_target(job_of(spec, settings, cluster, spec.label, SEED), task, best[0])
            if time < best[0]:
                best = time, f"batch {batch}, lr {lr}"
            print(f"  {spec.label}, batch {batch}, lr {lr}: {time:.2f} s", flush=True)
        print(f"{spec.label}: {best[1]} ({best[0]:.2f} s)", flush=True)


if __name__ == "__main__":
    main()

"""A transformer from scratch on links that are as thin as a GPU's: its loss beside DDP's.

    python benchmarks/choosing/transformer.py                    45 minutes without the stored runs
    python benchmarks/choosing/transformer.py --tables links     only one table

Each training has 1,000 steps on simulated machines, and is paired with DDP's of the same seed.
"bits" fixes what a round carries, "links" runs `auto`, and "memory" turns `scale_beta2` off and on
for a smaller model. The rules were chosen on seeds 0 to 2. auto.md has the results.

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
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from choosing._advice_runs import STEP_TIME, job_for
from choosing._advice_workloads import Workload
from choosing._transformer_task import Sources, clipping_optimizer
from common._stored_rows import Row, StoredRows
from common._tables import markdown
from thinwire._base.thin_rounds import RoundForm, height_for
from thinwire.methods import load_method
from thinwire.methods._fitting import Facts, fitted
from thinwire.methods.continuous import _gap, _steering
from thinwire.planner.kinds import kind_of_task
from thinwire.report.record import Eval, Line
from thinwire.run.experiment import run_virtual
from thinwire.worker import plan

RESULTS = Path(__file__).resolve().parents[1] / "results/transformer.jsonl"
SEEDS = {"bits": (3, 4, 5), "links": (3,), "memory": (3, 4)}
"""By table."""
STEPS, GLOBAL_BATCH = 1000, 16
TASKS = {"large": Sources(), "small": Sources(width=64, context=32, vocabulary=1024)}
RATES = {("large", "AdamW"): 0.002, ("small", "AdamW"): 0.003, ("small", "RMSprop"): 0.002}


class Run(NamedTuple):
    """One training. The method gets the settings that a script's bare name would.

    Args:
        size: a key of `TASKS`.
        exchange: the steps that a full exchange of the gradients takes.
        bits: of each weight in every round, and no step waits; 0 leaves both to the method.
        split: the ranks' batches, as in "3:1".
        keeps_memory: `scale_beta2`. The large model gets it only where the rule adds it.
    """

    size: str = "large"
    method: str = "continuous"
    optimizer: str = "AdamW"
    beta2: float = 0.95
    ranks: int = 2
    exchange: int = 5
    bits: float = 0.0
    split: str = "equal"
    keeps_memory: bool = True
    seed: int = 0

    @property
    def exact(self) -> Run:
        """DDP's training, which depends on neither the link nor the ranks."""
        return Run(self.size, "ssgd", self.optimizer, self.beta2, seed=self.seed)


Get = Callable[[Run], Row]

PAIRS = {
    "two ranks": Run("small"),
    "four ranks": Run("small", ranks=4),
    "batches of 3:1": Run("small", split="3:1"),
    "β₂ of 0.99": Run("small", beta2=0.99),
    "RMSprop with an `alpha` of 0.9": Run("small", optimizer="RMSprop", beta2=0.9),
    "`diloco`": Run("small", "diloco"),
    "`gtopk`": Run("small", "gtopk"),
    "`ashl`": Run("small", "ashl"),
}


def train(run: Run) -> Row:
    """The final held-out loss, and the training's time over that of its steps alone."""
    task, lr = TASKS[run.size], RATES[run.size, run.optimizer]
    work = Workload(task, run.ranks, GLOBAL_BATCH // run.ranks, STEPS, "adamw", lr)
    job = job_for(work, run.method, run.exchange, run.seed)
    job = replace(job, train=replace(job.train, split=run.split))
    if run.method != "ssgd":
        is_given = run.size == "small" or not run.keeps_memory
        given = {"scale_beta2": run.keeps_memory} if is_given else {}
        given |= {"pace": "equal"} if run.method == "continuous" else {}
        rate = kind_of_task(task, run.optimizer.lower(), lr).rate
        facts = Facts(ranks=run.ranks, steps=STEPS, rate=rate, beta2=run.beta2, given=given)
        job = replace(job, method=fitted(load_method(run.method), facts))
    lines: list[Line] = []
    with contextlib.ExitStack() as patches:
        told = patches.enter_context(contextlib.redirect_stderr(io.StringIO()))
        build = {"adamw": lambda _, x, __: clipping_optimizer(run.optimizer, x, lr, run.beta2)}
        patches.enter_context(mock.patch.dict(plan._OPTIMIZERS, build))
        if run.bits:
            form = RoundForm(run.bits, height_for(run.bits)) if run.bits < 4 else RoundForm()
            patches.enter_context(mock.patch.object(_steering, "choose_form", return_value=form))
            patches.enter_context(mock.patch.object(_gap, "_LIMIT", math.inf))
        seconds = run_virtual(job, task, lines.append).time
    return {
        "loss": round([line.loss for line in lines if isinstance(line, Eval)][-1], 4),
        "time": round(seconds / STEPS / STEP_TIME, 2),
        "waits": " waits " in told.getvalue(),
        "method": repr(job.method),
    }


def above(run: Run, get: Get, seeds: Sequence[int]) -> list[float]:
    """Percent above DDP's loss, by seed."""
    runs = [run._replace(seed=seed) for seed in seeds]
    return [100 * (get(each)["loss"] / get(each.exact)["loss"] - 1) for each in runs]


def cell(percents: Sequence[float]) -> str:
    """The mean, with its standard error if there are several seeds."""
    mean = f"{statistics.fmean(percents):+z.1f}".replace("-", "−")
    if len(percents) == 1:
        return mean
    return f"{mean} ± {statistics.stdev(percents) / math.sqrt(len(percents)):.1f}"


def by_bits(get: Get, seeds: Sequence[int]) -> list[dict[str, str]]:
    runs = {"4 bits, without `scale_beta2`": Run(bits=4.0, keeps_memory=False)}
    runs |= {f"{bits:g} bits": Run(bits=bits) for bits in (4.0, 0.5, 0.05)}
    cells = {title: cell(above(run, get, seeds)) for title, run in runs.items()}
    return [{"a round has, for each weight": x, "above DDP's loss, %": cells[x]} for x in cells]


def by_links(get: Get, seeds: Sequence[int]) -> list[dict[str, str]]:
    rows = []
    for beta2 in (0.95, 0.999):
        row = {"a full exchange takes": f"β₂ of {beta2}"}
        for exchange in (80, 400, 2000):
            run = Run(beta2=beta2, exchange=exchange)
            time = statistics.fmean(get(run._replace(seed=seed))["time"] for seed in seeds)
            row[f"{exchange:,} steps"] = f"{cell(above(run, get, seeds))} ({time:.1f} ×)"
        rows.append(row)
    return rows


def by_memory(get: Get, seeds: Sequence[int]) -> list[dict[str, str]]:
    rows = []
    for title, run in PAIRS.items():
        off, on = (above(run._replace(keeps_memory=x), get, seeds) for x in (False, True))
        difference = [new - old for old, new in zip(off, on, strict=True)]
        cells = {"without": cell(off), "with": cell(on), "difference": cell(difference)}
        rows.append({"above DDP's loss, %": title} | cells)
    return rows


TABLES = {"bits": by_bits, "links": by_links, "memory": by_memory}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--tables", nargs="+", choices=TABLES, default=list(TABLES))
    parser.add_argument("--seeds", type=int, nargs="+", help="in place of each table's own")
    parser.add_argument("--out", type=Path, default=RESULTS, help="keeps the runs")
    options = parser.parse_args()
    torch.set_num_threads(1)
    rows = StoredRows(options.out)

    def get(run: Run) -> Row:
        return rows.get(run._asdict(), functools.partial(train, run))

    for name in options.tables:
        print(markdown(TABLES[name](get, options.seeds or SEEDS[name])), end="\n\n")


if __name__ == "__main__":
    main()

"""What sparsification costs in accuracy: every method against dense S-SGD, tuned alike.

    python benchmarks/choosing/accuracy.py --task fashion-mnist    an hour, 2 cores
    python benchmarks/choosing/accuracy.py --task cifar10 --data FILE --train-limit 10000

Stage one tries the same learning rates for each method on one seed; stage two trains each with its
best rate on other seeds. Nothing is chosen by hand: the rate is the one with the best final
accuracy, and "final" is the mean of a run's last three evaluations. Eight equal workers, gradients
computed for real on the virtual cluster; the density rises and falls by a warm-up as published.
With the same folder again, what is already trained is not trained twice.

Target: at density 0.001 within 0.5 points of dense S-SGD.

`make bench` leaves this script out: it trains for an hour or more.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from rich.console import Console
from rich.progress import Progress
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from choosing.tune import HEADER, job_of
from thinwire.cluster import load_cluster
from thinwire.report import read_record
from thinwire.report.charts import Axis, line_chart
from thinwire.report.curves import curve_of
from thinwire.report.reader import Follower, Record, RunRecord
from thinwire.report.record import End
from thinwire.run._tasks.pool import run_jobs
from thinwire.run.experiment import Job
from thinwire.run.settings import MethodSpec, assign
from thinwire.tasks import load_task

TUNING_SEED = 100
RATES = "0.0125,0.025,0.05"
METHODS = "ssgd,topk,gtopk,dgc"
SPARSE = ("topk", "gtopk", "dgc", "lags")


def planned(name: str, lr: float, seed: int, options: argparse.Namespace) -> Job:
    """One run: a method with a learning rate and a seed."""
    spec = MethodSpec.parse(name)
    steps = options.train_limit / (options.batch * options.workers)
    given = {
        "train.lr": lr,
        "train.momentum": 0.0 if name == "dgc" else 0.9,  # dgc's is its own
        "train.batch": options.batch,
        "train.epochs": options.epochs,
        "train.evals": max(3, options.evals or round(options.epochs)),
        "train.threads": 1,
        "train.warmup": round(steps * options.warmup / 2),
        "train.decay": options.decay,
    }
    if name in SPARSE:
        given |= {"method.density": options.density, "method.warmup": round(steps * options.warmup)}
    settings = assign([spec], given, {})[0]
    cluster = load_cluster(options.cluster).select(range(options.workers))
    return job_of(spec, settings, cluster, f"{name}|{lr:g}", seed)


def train(jobs: list[Job], options: argparse.Namespace, what: str) -> Record:
    """Run those that are not in the folder yet; the record of all."""
    folder = options.folder
    folder.mkdir(parents=True, exist_ok=True)
    first = folder / "record.jsonl"
    if not first.exists():
        first.write_text(HEADER)
    record = read_record(folder)
    done = {run.start.run for run in record.runs if run.status == "ok"}
    todo = [job for job in jobs if job.run not in done]
    make_task = partial(load_task, options.task, options.data, train_limit=options.train_limit)
    with Progress(console=Console(stderr=True)) as progress:
        bar = progress.add_task(what, total=len(jobs), completed=len(jobs) - len(todo))
        lines = Follower(folder, from_end=True)

        def watch() -> None:
            progress.advance(bar, sum(isinstance(line, End) for line in lines.poll()))

        failures = run_jobs(todo, make_task, folder, options.processes, watch)
    for failure in failures:
        print(f"{failure.run}: {failure.reason}", file=sys.stderr)
    return read_record(folder)


def final(run: RunRecord) -> float:
    """Accuracy at the end, in percent."""
    return 100 * statistics.mean(e.accuracy for e in run.evals[-3:])


def of(record: Record, label: str, seeds: Iterable[int]) -> list[RunRecord]:
    """A label's finished runs with these seeds."""
    wanted = set(seeds)
    return [r for r in record.of(label) if r.start.seed in wanted and r.status == "ok"]


def best_rate(record: Record, name: str, rates: Iterable[float]) -> float:
    """The learning rate of the best tuning run."""
    scored = []
    for lr in rates:
        runs = of(record, f"{name}|{lr:g}", [TUNING_SEED])
        scored.append((final(runs[0]) if runs else 0.0, lr))
    return max(scored)[1]


def draw(record: Record, chosen: dict[str, float], options: argparse.Namespace, file: Path) -> None:
    """Test accuracy against steps, mean and range over the seeds, as an SVG picture."""
    curves, styles = [], {}
    for name, lr in chosen.items():
        runs = of(record, f"{name}|{lr:g}", range(options.seeds))
        curve = curve_of(name, runs, "accuracy", "steps")
        if curve is not None:
            curves.append(curve)
            styles[name] = len(styles)
    last = max(curve.x[-1] for curve in curves)
    top = max(max(curve.high) for curve in curves)
    across = Axis(title="step", low=0.0, high=last)
    upwards = Axis(title="test accuracy", low=top - 0.2, high=top + 0.01, words=percent)
    name = f"{options.task}, {options.workers} workers, density {options.density:g}"
    chart = line_chart(curves, styles, across, upwards, width=720, height=400, name=name)
    file.write_text(chart.document())


def percent(value: float) -> str:
    """A share as an axis shows it."""
    return f"{100 * value:.0f} %"


def show(record: Record, chosen: dict[str, float], options: argparse.Namespace) -> list[dict]:
    """Print the table; its rows."""
    table = Table(title=f"{options.task}: final test accuracy, {options.seeds} seeds")
    for heading in ("method", "learning rate", "accuracy (%)", "against ssgd", "within 0.5"):
        table.add_column(heading, justify="left" if heading == "method" else "right")
    rows: list[dict] = []
    dense = 0.0
    for name, lr in chosen.items():
        finals = [final(r) for r in of(record, f"{name}|{lr:g}", range(options.seeds))]
        mean, spread = statistics.mean(finals), statistics.stdev(finals)
        dense = mean if name == "ssgd" else dense
        rows.append({"method": name, "lr": lr, "mean": mean, "stdev": spread, "finals": finals,
                     "gap": mean - dense})  # fmt: skip
        verdict = "" if name == "ssgd" else "yes" if mean - dense >= -0.5 else "no"
        table.add_row(
            name, f"{lr:g}", f"{mean:.2f} ± {spread:.2f}", f"{mean - dense:+.2f}", verdict
        )
    Console().print(table)
    return rows


def main() -> int:
    """Exit code 0 when every sparse method is within 0.5 points."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--task", default="fashion-mnist")
    parser.add_argument("--data")
    parser.add_argument("--methods", default=METHODS, help=f"default: {METHODS}; ssgd goes first")
    parser.add_argument("--cluster", default="gigabit")
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--density", type=float, default=0.001)
    parser.add_argument("--warmup", type=float, default=4, help="epochs; half as many for the rate")
    parser.add_argument("--batch", type=int, default=4, help="per worker")
    parser.add_argument("--epochs", type=float, default=16)
    parser.add_argument("--evals", type=int, help="evaluations of a run; default: one an epoch")
    parser.add_argument("--decay", default="cosine", choices=("none", "linear", "cosine"))
    parser.add_argument("--train-limit", type=int, default=10000)
    parser.add_argument("--rates", default=RATES, help=f"tried by every method; default: {RATES}")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--folder", type=Path, default=Path("runs/accuracy"))
    parser.add_argument("--json", type=Path)
    parser.add_argument("--plot", type=Path)
    options = parser.parse_args()
    names = [*dict.fromkeys(["ssgd", *options.methods.split(",")])]
    rates = [float(rate) for rate in options.rates.split(",")]
    tuning = [planned(name, lr, TUNING_SEED, options) for name in names for lr in rates]
    record = train(tuning, options, "tuning")
    chosen = {name: best_rate(record, name, rates) for name in names}
    jobs = [
        planned(n, lr, seed, options) for n, lr in chosen.items() for seed in range(options.seeds)
    ]
    record = train(jobs, options, "training")
    rows = show(record, chosen, options)
    if options.json:
        settings = {key: str(value) for key, value in vars(options).items()}
        options.json.write_text(json.dumps({"settings": settings, "rows": rows}, indent=1))
    if options.plot:
        draw(record, chosen, options, options.plot)
    return 0 if all(row["gap"] >= -0.5 for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())

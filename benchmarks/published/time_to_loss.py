"""The time that each published method needs to come within 1 % of DDP's final loss.

    python benchmarks/published/time_to_loss.py simulate    # tunes and simulates every cell
    python benchmarks/published/time_to_loss.py real        # runs four columns on real processes
    python benchmarks/published/time_to_loss.py tables      # writes the tables into the docs
    python benchmarks/published/time_to_loss.py try SGD/uneven/ashl    # both ways; stores nothing

A cell is OPTIMIZER/COLUMN/METHOD, and patterns such as '*/uneven/a*' select several. A METHOD such
as lags+parts runs with `--parts auto`. time_to_loss.md describes the trainings, the
hosts and the clock. Finished runs are kept in benchmarks/results/time_to_loss.jsonl with their
commit, and a command that was stopped goes on from there.

Real runs need Linux and iproute2, and either root or user namespaces.

`make bench` leaves this script out: its runs are stored.
"""

from __future__ import annotations

import argparse
import functools
import gc
import subprocess
import sys
import tempfile
from collections.abc import Callable
from fnmatch import fnmatch
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._stored_rows import Row, StoredRows
from common.netns import isolate
from published._loss_cells import DDP_BATCHES, REAL, Cell, Trial, all_cells, simulate
from published._loss_real import FORK, import_for_ranks, run_real
from published._loss_search import REPORTED_SEED, NotStoredError, Run, Search
from published._loss_tables import pages

HOUSE = Path(__file__).resolve().parents[2]
RESULTS = HOUSE / "benchmarks/results/time_to_loss.jsonl"


def stored(rows: StoredRows, kind: str, run: Run | None = None) -> Run:
    """Gives the stored result of a "simulated" or "real" trial, or else makes it by `run`."""
    results = {str(row["settings"]): row["result"] for row in rows.rows()}
    describe = ["git", "describe", "--always", "--exclude=*", "--abbrev=8"]
    commit = run and subprocess.run(describe, cwd=HOUSE, capture_output=True, text=True).stdout

    def result_of(trial: Trial) -> Row:
        settings = {"kind": kind, **trial._asdict(), "cell": str(trial.cell)}
        if str(settings) not in results:
            if run is None:
                raise NotStoredError(f"{trial.cell} has no {kind} run yet")
            results[str(settings)] = result = run(trial) | {"commit": commit.strip()}
            rows.add(settings, result)
            show(kind, trial, result)
        return results[str(settings)]

    return result_of


def show(kind: str, trial: Trial, result: Row) -> None:
    figures = ", ".join(f"{key} {value}" for key, value in result.items())
    print(f"{trial.cell} {kind}, lr {trial.lr}, {trial.batches} batches: {figures}", flush=True)


def expected_cores(search: Search, cell: Cell) -> float:
    """The processor time that a real run takes in a second. The rest of it is sleep."""
    trial, result, _ = search.simulated(cell)
    per_batch = 0.002 if cell.method == "alone" else 0.008
    return per_batch * trial.batches / max(result["seconds"], 1)


def side_by_side(job: Callable[[Cell], object], loads: dict[Cell, float], cores: float) -> None:
    """Do a job for each cell in a process and a network of its own, as many as fit the cores."""

    def isolated(cell: Cell) -> None:
        try:
            isolate()
            job(cell)
        except RuntimeError as error:
            sys.exit(f"{cell}: {error}")

    import_for_ranks()
    waiting = list(loads)
    started: dict[Cell, BaseProcess] = {}
    while (running := [cell for cell in started if started[cell].is_alive()]) or waiting:
        free = cores - sum(loads[cell] for cell in running)
        if cell := next((cell for cell in waiting if loads[cell] <= free or not running), None):
            waiting.remove(cell)
            started[cell] = FORK.Process(target=isolated, args=(cell,))
            started[cell].start()
            running.append(cell)
        # A start takes both cores for a moment, so no two come at once.
        wait([started[cell].sentinel for cell in running], timeout=3)
    if failed := [str(cell) for cell, process in started.items() if process.exitcode]:
        sys.exit(f"failed: {' '.join(failed)}")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("command", choices=["simulate", "real", "tables", "try"])
    add("cells", nargs="*", default=["*"])
    add("--again", action="store_true", help="discard these cells' reported runs first")
    add("--cores", type=float, default=1.0, help="for real runs side by side; 0: one at a time")
    add("--out", type=Path, help="keeps the real runs' output and reports")
    add("--lr", type=float, help="for `try`, in the place of the tuned rate")
    add("--batches", type=int, help="for `try`, in the place of the tuned length")
    add("--results", type=Path, default=RESULTS)
    options = parser.parse_intermixed_args()
    if options.command != "try" and (options.lr or options.batches):
        parser.error("--lr and --batches are only for `try`")
    if options.again and options.command not in ("simulate", "real"):
        parser.error("--again is only for `simulate` and `real`")
    if (options.batches or 0) % 4:
        parser.error("--batches counts those of all four hosts, so it is a multiple of 4")
    known = [cell for cell in all_cells() if options.command == "simulate" or cell[:2] in REAL]
    for pattern in options.cells:
        if not any(fnmatch(str(cell), pattern) for cell in known):
            parser.error(f"no cell is like {pattern}; valid: {' '.join(map(str, known))}")
    options.cells = [cell for cell in known if any(fnmatch(str(cell), x) for x in options.cells)]
    return options


def try_cells(search: Search, real: Run, options: argparse.Namespace) -> None:
    """Run each cell once for real, and once in simulation."""

    def trial_of(cell: Cell) -> Trial:
        if options.lr:
            return Trial(cell, options.lr, options.batches or DDP_BATCHES, REPORTED_SEED)
        trial = search.simulated(cell).trial
        return trial._replace(batches=options.batches or trial.batches)

    trials = {cell: trial_of(cell) for cell in options.cells}

    def both_ways(cell: Cell) -> None:
        show("real", trials[cell], real(trials[cell]))
        show("simulated", trials[cell], simulate(trials[cell]))

    side_by_side(both_ways, dict.fromkeys(trials, 1.0), cores=0)


def main() -> None:
    """See the module."""
    options = parse_options()
    torch.set_num_threads(1)
    gc.freeze()
    rows = StoredRows(options.results)
    if options.again:
        kind = "real" if options.command == "real" else "simulated"
        unwanted = [(kind, str(cell), REPORTED_SEED) for cell in options.cells]
        rows.discard(lambda run: (run["kind"], run["cell"], run["seed"]) in unwanted)
    with tempfile.TemporaryDirectory() as scratch:
        real = functools.partial(run_real, out=(options.out or Path(scratch)).resolve())
        search = Search(
            stored(rows, "simulated", simulate if options.command == "simulate" else None),
            stored(rows, "real", real if options.command == "real" else None),
        )
        if options.command == "simulate":
            for cell in options.cells:
                print(f"{cell}: {search.simulated(cell).seconds:.1f} s", flush=True)
        elif options.command == "real":
            cells = sorted(options.cells, key=lambda cell: -search.simulated(cell).seconds)
            loads = {cell: expected_cores(search, cell) for cell in cells}
            side_by_side(search.real, loads, options.cores)
        elif options.command == "try":
            try_cells(search, real, options)
        else:
            for page, text in pages(search).items():
                page.write_text(text, "utf-8")


if __name__ == "__main__":
    try:
        main()
    except NotStoredError as error:
        sys.exit(f"{error}: run `simulate` first")

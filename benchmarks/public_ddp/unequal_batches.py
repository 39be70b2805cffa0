"""Twelve unedited public programs on a fast and a slow rank, under torchrun and `thinwire run`.

    python benchmarks/public_ddp/unequal_batches.py run --clones CLONES --logs LOGS
    python benchmarks/public_ddp/unequal_batches.py table

CLONES holds the repositories that unequal_batches.md names, each in a folder of its
name. That page describes the setting. Packages that the programs need go into CLONES/site:

    pip install --target CLONES/site --no-deps hydra-core omegaconf antlr4-python3-runtime==4.9.3 \\
        yacs termcolor 'jsonargparse<5' typeshed-client importlib-resources

`run` makes the rounds that are not yet stored for today's code, so a stopped run resumes. A round
runs one program on both sides, and takes one to two minutes. `table` prints the stored rounds,
and writes them into that page.

It needs Linux, iproute2, and root or user namespaces. The hosts have no route out.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import ROOT, measured_code
from common._stored_rows import Row, StoredRows
from public_ddp._programs import COMMITS, EPOCHS, PROGRAMS
from public_ddp._runs import SLEEP, RunError, Setup, measure, prepared
from public_ddp._table import SIDES, filled, is_complete, table

PAGE = ROOT / "benchmarks/public_ddp/unequal_batches.md"
RESULTS = ROOT / "benchmarks/results"
STORED = "unequal_batches.jsonl"
EPOCH_STEPS = 50
QUICK_EPOCH_STEPS = 4
"""DeiT's sampler needs 256 samples."""

TABLES = {"programs": (SLEEP, list(PROGRAMS)), "long steps": (0.18, ["timm", "mae"])}
"""The page's tables, with their sleep and their programs."""


def settings_of(name: str, epoch_steps: int = EPOCH_STEPS, sleep: float = SLEEP) -> Row:
    """What a program's rounds are stored under. After a change to any of it they count no more."""
    program = PROGRAMS[name]
    return {
        "program": name,
        "clone": COMMITS[program.repository],
        "command": program.command,
        "batch": program.batch,
        "accumulation": program.accumulation,
        "steps": EPOCHS * epoch_steps,
        "sleep": sleep,
    }


def stored_table(title: str) -> str:
    """Each program's rounds with the latest code that it was timed with."""
    store = StoredRows(RESULTS / STORED)
    sleep, names = TABLES[title]
    return table({name: store.of_latest_code(settings_of(name, sleep=sleep)) for name in names})


def _machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text("utf-8"))
    processor = model[1] if model else platform.machine()
    return f"{len(os.sched_getaffinity(0))} cores of {processor}"


def _round(setup: Setup, name: str, number: int) -> Row:
    result = measured_code(setup.source.parent) | {"machine": _machine()}
    # The side that begins finds colder caches, so they take turns.
    for side in SIDES if number % 2 else SIDES[::-1]:
        try:
            result[side] = measure(setup, name, side, f"{name}-{number}")
        except RunError as error:
            result[side] = {"failure": str(error)}
        print(f"{name}, round {number}, {side}: {result[side]}", flush=True)
    return result


def _run_missing(setup: Setup, store: StoredRows, names: list[str], repeats: int) -> bool:
    """Returns whether all rounds have ended well. A failed one is stored, and is made up for."""
    code = measured_code(setup.source.parent)["code"]
    all_complete = True
    for repeat in range(1, repeats + 1):
        for name in names:
            settings = settings_of(name, setup.epoch_steps, setup.sleep)
            rounds = [x for x in store.of_latest_code(settings) if x["code"] == code]
            if sum(map(is_complete, rounds)) < repeat:
                result = _round(setup, name, len(rounds) + 1)
                store.add(settings, result)
                all_complete = all_complete and is_complete(result)
    return all_complete


def run(options: argparse.Namespace) -> int:
    """Returns 1 if a run has failed."""
    programs = [PROGRAMS[name] for name in options.programs]
    epoch_steps = QUICK_EPOCH_STEPS if options.quick else EPOCH_STEPS
    with prepared(programs, options.clones, options.logs, epoch_steps, options.sleep) as setup:
        store = StoredRows(setup.work / STORED if options.quick else options.out)
        all_complete = _run_missing(setup, store, options.programs, options.repeats)
        settings = {
            name: settings_of(name, setup.epoch_steps, setup.sleep) for name in options.programs
        }
        print(table({name: store.of_latest_code(settings[name]) for name in settings}))
    return int(not all_complete)


def write_table(_: argparse.Namespace) -> int:
    for title in TABLES:
        text = stored_table(title)
        PAGE.write_text(filled(PAGE.read_text("utf-8"), title, text), "utf-8")
        print(text)
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(required=True, dest="command")
    commands.add_parser("table", help="print and write the table").set_defaults(call=write_table)
    runner = commands.add_parser("run", help="make the missing rounds")
    runner.set_defaults(call=run)
    add = runner.add_argument
    add("--clones", type=Path, required=True, help="the folder with the repositories")
    add("--logs", type=Path, required=True, help="gets each host's output, and thinwire's lines")
    add("--programs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS))
    add("--repeats", type=int, default=1, help="the rounds of each program, stored ones included")
    add("--sleep", type=float, default=SLEEP, help="the fast rank's seconds for an equal batch")
    add("--out", type=Path, default=RESULTS / STORED, help="the file of the stored rounds")
    add("--quick", action="store_true", help="only try a few steps, and store nothing")
    options = parser.parse_args()
    return options.call(options)


if __name__ == "__main__":
    sys.exit(main())

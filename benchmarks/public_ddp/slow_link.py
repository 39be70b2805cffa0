"""Unedited public programs on two uneven hosts and a slow link, stopped and resumed.

    python benchmarks/public_ddp/slow_link.py run --clones CLONES --logs LOGS
    python benchmarks/public_ddp/slow_link.py pairs --clones CLONES --logs LOGS
    python benchmarks/public_ddp/slow_link.py lines PROGRAM
    python benchmarks/public_ddp/slow_link.py table

slow_link.md describes the setting and the rule. CLONES is as for unequal_batches.py, and
CLONES/site-packages needs these packages too:

    pip install --target CLONES/site-packages --no-deps diffusers==0.44.0 importlib-metadata \\
        zipp ultralytics==8.4.190 ultralytics-thop opencv-python-headless polars \\
        polars-runtime-32 matplotlib contourpy cycler fonttools kiwisolver pyparsing

`run` makes torchrun's missing seeds, and thinwire's runs that are not yet stored for today's code.
So a stopped run resumes. `pairs` does the same for eight seeds on both sides, and doesn't stop the
trainings. `lines` prints what thinwire has said in a run that `run` has stored, and with `--true`
or `--false` it stores your judgement. `table` prints the verdicts, and writes them into that page.

It needs Linux, iproute2, and root or user namespaces. The hosts have no route out.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import signal
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import ROOT, measured_code
from common._stored_rows import Row, StoredRows
from public_ddp import _pairs
from public_ddp._cases import CASES, PAIRED
from public_ddp._programs import EPOCHS
from public_ddp._resumed_runs import DELAY, LINK, STOP_AFTER, Training, measure
from public_ddp._runs import prepared
from public_ddp._table import SIDES, filled
from public_ddp._verdicts import SEEDS, Outcome, table

PAGE = ROOT / "benchmarks/public_ddp/slow_link.md"
STORED = ROOT / "benchmarks/results/slow_link.jsonl"
EPOCH_STEPS = 50
SLEEP = 0.08
"""The fast rank's seconds for an optimizer step with equal batches."""
STAGES = ("whole", "stopped", "resumed")


def settings_of(training: Training) -> Row:
    """What a run is stored under. torchrun's has nothing that only thinwire's run depends on."""
    case = training.case
    precision = case.mixed_precision if training.is_mixed else case.cpu
    settings = {
        "program": training.name,
        "side": training.side,
        "seed": training.seed,
        "mixed": training.is_mixed,
        "clone": case.program.revision,
        "command": " ".join(filter(None, [case.program.command, case.flags, precision])),
        "resume": training.resume,
        "batch": case.program.batch,
        "steps": EPOCHS * EPOCH_STEPS,
        "stop": STOP_AFTER,
    }
    if training.side == "thinwire":
        settings |= {"send": list(case.send), "sleep": SLEEP, "link": LINK, "delay": DELAY}
        if training.is_paired:
            # Otherwise `run` would replace the first pair of a program that can't resume.
            settings["paired"] = True
    return settings


def _training(name: str, side: str, seed: int = 0, is_mixed: bool = False) -> Training:
    return Training(name=name, case=CASES[name], side=side, seed=seed, is_mixed=is_mixed)


def _trainings(names: list[str], sides: list[str], is_mixed: bool) -> Iterator[Training]:
    for name in names:
        if is_mixed and CASES[name].mixed_precision is None:
            continue
        for side in sides:
            # On the stand-in, torchrun only shows whether a failure is thinwire's.
            for seed in SEEDS if side == "torchrun" and not is_mixed else SEEDS[:1]:
                yield _training(name, side, seed, is_mixed)


def _paired_trainings(names: list[str], sides: list[str], seeds: list[int]) -> Iterator[Training]:
    for name in names:
        for seed in seeds:
            for side in sides:
                yield Training(name=name, case=CASES[name], side=side, seed=seed, is_paired=True)


def is_missing(store: StoredRows, training: Training, code: str) -> bool:
    """A failure under thinwire is a result. One under torchrun is a fault of the benchmark."""
    result = store.find(settings_of(training))
    if result is None:
        return True
    if training.side == "torchrun":
        return "failure" in result
    return result["code"] != code


def _lines_of(result: Row) -> dict[str, list[list[str]]]:
    return {stage: result[stage]["lines"] for stage in STAGES if stage in result}


def _review_key(name: str, result: Row) -> Row:
    """A judgement holds only for the very lines that were read."""
    digest = hashlib.sha256(json.dumps(_lines_of(result)).encode()).hexdigest()
    return {"program": name, "lines": digest[:12]}


def _outcomes(store: StoredRows, training: Training) -> Iterator[Outcome]:
    """One for each stored run, the latest last."""
    seeds = _trainings([training.name], ["torchrun"], is_mixed=False)
    controls = list(filter(None, (store.find(settings_of(seed)) for seed in seeds)))
    for row in store.rows():
        if row["settings"] == settings_of(training):
            review = store.find(_review_key(training.name, row["result"]))
            yield Outcome(
                case=training.case,
                controls=controls,
                result=row["result"],
                false_lines=review["false"] if review else None,
            )


def stored_table(store: StoredRows, names: list[str], is_mixed: bool) -> str:
    latest = []
    missing = []
    for training in _trainings(names, ["thinwire"], is_mixed):
        outcomes = list(_outcomes(store, training))
        if not outcomes:
            missing.append(training.case)
        latest += outcomes[-1:]
    return table(latest, missing)


def stored_pairs(store: StoredRows, name: str) -> _pairs.Comparison:
    """Of thinwire's runs, only those count that have the code of the latest one."""
    trainings = list(_paired_trainings([name], list(SIDES), list(_pairs.SEEDS)))
    wanted = [settings_of(training) for training in trainings]
    controls: dict[int, Row] = {}
    results: dict[int, Row] = {}
    for row in store.rows():
        if row["settings"] not in wanted:
            continue
        seed = row["settings"]["seed"]
        result = row["result"]
        if row["settings"]["side"] == "torchrun":
            controls[seed] = result
        else:
            results = {key: x for key, x in results.items() if x["code"] == result["code"]}
            results[seed] = result
    return _pairs.Comparison(case=CASES[name], controls=controls, results=results)


def stored_tables(store: StoredRows) -> dict[str, str]:
    """The page's tables, by their titles."""
    names = sorted(CASES, key=lambda name: CASES[name].program.title.casefold())
    sharded = [name for name in names if CASES[name].is_sharded]
    unsharded = [name for name in names if name not in sharded]
    for_one_machine = [name for name in unsharded if CASES[name].starts_ranks]
    for_torchrun = [name for name in unsharded if name not in for_one_machine]
    has_pairs = {row["settings"]["program"] for row in store.rows() if "paired" in row["settings"]}
    paired = [name for name in CASES if name in PAIRED or name in has_pairs]
    return {
        "pairs": _pairs.table([stored_pairs(store, name) for name in paired]),
        "programs": stored_table(store, for_torchrun, is_mixed=False),
        "programs for one machine": stored_table(store, for_one_machine, is_mixed=False),
        "sharded programs": stored_table(store, sharded, is_mixed=False),
        "mixed precision": stored_table(store, names, is_mixed=True),
    }


def _make_missing(trainings: Iterable[Training], options: argparse.Namespace) -> int:
    """Returns 1 if a run has failed. That program's further runs are left out."""
    # A shell starts a background job with Ctrl-C ignored, and the hosts would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    store = StoredRows(options.out)
    programs = [CASES[name].program for name in options.programs]
    failed: list[str] = []
    with prepared(programs, options.clones, options.logs, EPOCH_STEPS, SLEEP) as setup:
        for training in trainings:
            code = measured_code(setup.source.parent)
            if training.name not in failed and is_missing(store, training, code["code"]):
                result = measure(setup, training)
                if training.side == "thinwire":
                    result = code | result
                store.add(settings_of(training), result)
                print(f"{training.label}: {result.get('failure') or result['metric']}", flush=True)
                if "failure" in result:
                    failed.append(training.name)
    return int(bool(failed))


def run(options: argparse.Namespace) -> int:
    trainings = _trainings(options.programs, options.sides, options.mixed)
    return _make_missing((x for x in trainings if x.seed in options.seeds), options)


def run_pairs(options: argparse.Namespace) -> int:
    return _make_missing(_paired_trainings(options.programs, options.sides, options.seeds), options)


def review_lines(options: argparse.Namespace) -> int:
    store = StoredRows(options.out)
    result = store.find(settings_of(_training(options.program, "thinwire", 0, options.mixed)))
    if result is None:
        sys.exit(f"no run of {options.program} is stored")
    if options.true or options.false:
        store.add(_review_key(options.program, result), {"false": options.false})
        return 0
    for stage, hosts in _lines_of(result).items():
        print(stage, {key: value for key, value in result[stage].items() if key != "lines"})
        for host, lines in enumerate(hosts):
            for line in lines:
                print(f"  host{host} {line}")
    return 0


def write_table(options: argparse.Namespace) -> int:
    for title, text in stored_tables(StoredRows(options.out)).items():
        if options.out == STORED:
            PAGE.write_text(filled(PAGE.read_text("utf-8"), title, text), "utf-8")
        print(text)
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(required=True, dest="command")
    writer = commands.add_parser("table", help="print and write the tables")
    writer.set_defaults(call=write_table)

    runner = commands.add_parser("run", help="make the missing runs")
    runner.set_defaults(call=run)
    runner.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=SEEDS)
    pairer = commands.add_parser("pairs", help="make the missing runs of the paired seeds")
    pairer.set_defaults(call=run_pairs)
    seeds = list(_pairs.SEEDS)
    pairer.add_argument("--seeds", nargs="+", type=int, choices=seeds, default=seeds)
    for command, programs in ((runner, CASES), (pairer, PAIRED)):
        add = command.add_argument
        add("--clones", type=Path, required=True, help="the folder with the repositories")
        add("--logs", type=Path, required=True, help="gets each host's output, and thinwire's logs")
        add("--programs", nargs="+", choices=CASES, default=list(programs))
        add("--sides", nargs="+", choices=SIDES, default=list(SIDES))

    reader = commands.add_parser("lines", help="print or judge thinwire's lines")
    reader.set_defaults(call=review_lines)
    reader.add_argument("program", choices=CASES)
    add = reader.add_mutually_exclusive_group().add_argument
    add("--true", action="store_true", help="store that all lines are true")
    add("--false", action="append", default=[], metavar="WHY", help="store that a line is false")

    for command in (runner, reader):
        command.add_argument("--mixed", action="store_true", help="on the CUDA stand-in")
    for command in (writer, runner, pairer, reader):
        command.add_argument("--out", type=Path, default=STORED, help="the file of the stored runs")
    options = parser.parse_args()
    return options.call(options)


if __name__ == "__main__":
    sys.exit(main())

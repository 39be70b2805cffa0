"""Training tools, unedited, under `python` and under `thinwire share`, on Linux.

    python benchmarks/sharing/tools.py python TOOLS [NAME ...]   # only tries the tools alone
    python benchmarks/sharing/tools.py parts TOOLS [NAME ...]    # --parts 1:1, and the weights
    python benchmarks/sharing/tools.py time TOOLS [NAME ...]     # the defaults, by the clock

TOOLS is a folder with your copies of the tools:

    envs/TOOL/       a virtual environment with the tool's packages and thinwire
    sources/TOOL/    the repository, for sd-scripts, ai-toolkit and pytorch_geometric

TOOL is ultralytics, litgpt, sd-scripts, ai-toolkit, torchvision, pytorch_geometric or open_clip.
The benchmark adds small models, data and the runs' logs to that folder. kohya's cases need 4 GB
of disk and 12 GB of memory. Without a GPU, ai-toolkit starts only if triton is not installed.

Each tool runs by its own command and with its default batch, in a network namespace without a
route out. `time` gives each host one core and trains for longer. Dropout and batch norm are left
as they are. A run is not repeated while TOOLS/runs has it, or --results has its figures.

`time --length N` trains for N epochs with ultralytics, geometric and open-clip, and for N steps
with the others. The length is stored with the figures. A shorter run has a lower speed-up, since
its start isn't shared.

With `parts`, an exact way should end as near to `python` as `python` does from one rounding error
away.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from _tool_cases import CASES
from public import NUDGED, OFFLINE, Script, late_step, leave_the_network

from common._spread import spread
from common._stored_rows import Row, StoredRows
from common._tables import seconds_cell, speed_up_cell

HERE = Path(__file__).resolve().parent
COLUMNS = {
    "python": ["time"],
    "parts": ["way", "joiner's part", "bytes for its call", "weights", "`python`, nudged"],
    "time": ["way", "pairs", "`python`, s", "`share`, s", "speed-up", "last third", "joiner, %"],
}
WAYS = {
    "whole calls": "take alternating batches of .*, and add",
    "the delay": "take alternating batches of .*. Unlike on one PC",
    "offloaded": "is faster, so it computes each batch of",
}


class Failed(Exception):
    """A run has not ended well. The message names its log."""


def prepared(name: str, tools: Path) -> Path:
    """A case's folder. The tool's own Python fills it the first time."""
    folder = tools / "cases" / name
    case = folder / "case.json"
    # An earlier version's case has no length, and would ignore --length.
    if not case.exists() or "length" not in json.loads(case.read_text("utf-8")):
        python = tools / "envs" / CASES[name][0] / "bin/python"
        if not python.exists():
            raise Failed(f"{python} is missing")
        command = [python, HERE / "_tool_cases.py", name, tools]
        if subprocess.run(command, env=OFFLINE, stdout=sys.stderr, check=False).returncode:
            raise Failed("its model or data could not be made")
    return folder


def seconds(script: Script, run: str) -> float:
    """The time from a run's command to its exit."""
    result = script.result(run)
    if result["code"] != 0:
        (script.out / f"{run}.json").unlink()
        raise Failed(f"exit code {result['code']}: {script.out / run}.log")
    return round(result["seconds"], 1)


def measure(script: Script, mode: str) -> Row:
    """Run a case by both commands."""
    times = {run: seconds(script, run) for run in ("python", "share")}
    row: Row = {}
    record = json.loads((script.out / "share/record/share.json").read_text("utf-8"))
    row["part"] = record["parts"].get("second", 0.0)
    row["bytes"] = record["bytes"]
    row["calls"] = record["steps"]
    row["way"] = way_of(script.log("share")) if row["part"] else "alone"
    if mode == "time":
        if min(len(script.steps(run)) for run in times) < 3:
            raise Failed(f"fewer than three steps were timed: {script.out}")
        row["late_steps"] = [late_step(script.steps(run)) for run in ("python", "share")]
        return row | times
    row["distance"] = script.distance("share")
    if "delay" not in row["way"]:
        seconds(script, NUDGED[0])
        row["nudged"] = script.distance(NUDGED[0])
    return row


def way_of(log: str) -> str:
    """How the work was divided, by the lines of `share`."""
    return " and ".join(way for way, line in WAYS.items() if re.search(line, log)) or "rows"


def weight_cells(row: Row) -> list[str]:
    """A case's row of the table of `parts`."""
    num_calls = row["part"] * row["calls"]
    each_call = f"{row['bytes'] / num_calls / 1e6:.1f} MB" if num_calls else ""
    nudged = f"{row['nudged']:.1e}" if "nudged" in row else ""
    return [row["way"], f"{100 * row['part']:.0f} %", each_call, f"{row['distance']:.1e}", nudged]


def time_cells(rows: list[Row]) -> list[str]:
    """A case's row of the table of `time`: the median and range of its pairs of runs."""
    before, after = ([row[run] for row in rows] for run in ("python", "share"))
    times = [seconds_cell(before), seconds_cell(after), speed_up_cell(before, after)]
    columns = [
        [row["late_steps"][0] / row["late_steps"][1] for row in rows],
        [100 * row["part"] for row in rows],
    ]
    ways = ", ".join(dict.fromkeys(row["way"] for row in rows))
    return [ways, str(len(rows)), *times, *map(spread, columns)]


def run_case(name: str, args: argparse.Namespace) -> list[str]:
    """A case's cells, from the stored runs if they have it."""
    if args.mode == "python":
        return [f"{seconds(script_of(name, 0, args), 'python'):.0f} s"]
    if args.mode == "parts":
        return weight_cells(row_of(name, 0, args))
    return time_cells([row_of(name, repeat, args) for repeat in range(args.repeats)])


def script_of(name: str, repeat: int, args: argparse.Namespace) -> Script:
    """One pair of runs."""
    tools = args.tools.resolve()
    mode = "parts" if args.mode == "python" else args.mode
    runs = tools / "runs" / (f"{mode}-{args.length}" if args.length else mode)
    out = runs / (f"{name}-{repeat}" if repeat else name)
    return Script(prepared(name, tools), out, mode, args.timeout, length=args.length)


def row_of(name: str, repeat: int, args: argparse.Namespace) -> Row:
    """The figures of that pair."""
    script = script_of(name, repeat, args)
    words = shlex.join([*script.options, *script.command])
    command = words.replace(str(args.tools.resolve()), "TOOLS")
    settings: Row = {"case": name, "mode": args.mode, "command": command}
    settings |= {"length": script.length} if args.mode == "time" else {}
    settings |= {"repeat": repeat} if repeat else {}
    return StoredRows(args.results).get(settings, lambda: measure(script, args.mode))


def main() -> None:
    """Print a row for each case."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("mode", choices=COLUMNS)
    parser.add_argument("tools", type=Path)
    parser.add_argument("names", nargs="*", help=", ".join(CASES))
    parser.add_argument("--results", type=Path, default=HERE.parent / "results/share_tools.jsonl")
    parser.add_argument("--repeats", type=int, default=1, help="pairs of runs for `time`")
    parser.add_argument("--length", type=int, help="steps or epochs for `time`")
    parser.add_argument("--timeout", type=float, default=900, help="seconds for one run")
    args = parser.parse_args()
    if unknown := [name for name in args.names if name not in CASES]:
        parser.error(f"there is no case {unknown[0]}. The cases are {', '.join(CASES)}")
    if args.length is not None and (args.mode != "time" or args.length < 1):
        parser.error("--length is only for `time`, and must be at least 1")
    leave_the_network()
    print("| case |", " | ".join(COLUMNS[args.mode]), "|")
    print("|---" * (len(COLUMNS[args.mode]) + 1) + "|")
    for name in args.names or CASES:
        try:
            cells = run_case(name, args)
        except Failed as failure:
            cells = [str(failure)]
        print(f"| {name} |", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    main()

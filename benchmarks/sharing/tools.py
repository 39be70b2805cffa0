"""Training tools, unedited, under `python` and under `thinwire share`, on Linux.

    python benchmarks/sharing/tools.py python TOOLS [NAME ...]   # only tries the tools alone
    python benchmarks/sharing/tools.py parts TOOLS [NAME ...]    # --parts 1:1, and the weights
    python benchmarks/sharing/tools.py time TOOLS [NAME ...]     # the defaults, timed in turns

TOOLS is a folder with your copies of the tools:

    envs/TOOL/       a virtual environment with the tool's packages and thinwire
    sources/TOOL/    the repository, for sd-scripts, ai-toolkit and pytorch_geometric

TOOL is ultralytics, litgpt, sd-scripts, ai-toolkit, torchvision, pytorch_geometric or open_clip.
The benchmark adds small models, data and the runs' logs to that folder. kohya's cases need 4 GB
of disk and 20 GB of memory. Without a GPU, ai-toolkit starts only if triton is not installed.

Each tool runs by its own command and with its default batch, in a network namespace without a
route out. Dropout and batch norm are left as they are. `time` trains for longer, as public.py's
does: it always measures anew, and appends to --results. `parts` repeats no run that TOOLS/runs or
--results has.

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
from public import NUDGED, Script, add_timing_options, leave_the_network, time_case

from common._stored_rows import Row, StoredRows
from sharing._runs import ENVIRONMENT

HERE = Path(__file__).resolve().parent
COLUMNS = {
    "python": ["time"],
    "parts": ["way", "joiner's part", "bytes for its call", "weights", "`python`, nudged"],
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
    if not case.exists():
        python = tools / "envs" / CASES[name][0] / "bin/python"
        if not python.exists():
            raise Failed(f"{python} is missing")
        command = [python, HERE / "_tool_cases.py", name, tools]
        if subprocess.run(command, env=ENVIRONMENT, stdout=sys.stderr, check=False).returncode:
            raise Failed("its model or data could not be made")
    return folder


def seconds(script: Script, run: str) -> float:
    """The time from a run's command to its exit."""
    result = script.result(run)
    if result["code"] != 0:
        (script.out / f"{run}.json").unlink()
        raise Failed(f"exit code {result['code']}: {script.out / run}.log")
    return round(result["seconds"], 1)


def measure(script: Script) -> Row:
    """Run a case by both commands."""
    for run in ("python", "share"):
        seconds(script, run)
    row: Row = {}
    record = json.loads((script.out / "share/record/share.json").read_text("utf-8"))
    row["part"] = record["parts"].get("second", 0.0)
    row["bytes"] = record["bytes"]
    row["calls"] = record["steps"]
    row["way"] = way_of(script.log("share")) if row["part"] else "alone"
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


def run_case(name: str, args: argparse.Namespace) -> list[str]:
    """A case's cells, from the stored runs if they have it."""
    tools = args.tools.resolve()
    script = Script(prepared(name, tools), tools / "runs/parts" / name, "parts", args.timeout)
    if args.mode == "python":
        return [f"{seconds(script, 'python'):.0f} s"]
    command = shlex.join([*script.options, *script.command]).replace(str(tools), "TOOLS")
    settings = {"case": name, "mode": args.mode, "command": command}
    return weight_cells(StoredRows(args.results).get(settings, lambda: measure(script)))


def time_tool(name: str, args: argparse.Namespace) -> bool:
    """Returns whether all runs have ended well."""
    tools = args.tools.resolve()
    try:
        return time_case(prepared(name, tools), tools / "runs/time", args)
    except Failed as failure:
        print(f"FAILED: {name}: {failure}", flush=True)
        return False


def main() -> None:
    """Print a row for each case."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("mode", choices=[*COLUMNS, "time"])
    parser.add_argument("tools", type=Path)
    parser.add_argument("names", nargs="*", help=", ".join(CASES))
    add_timing_options(parser, "share_tools.jsonl")
    args = parser.parse_args()
    if unknown := [name for name in args.names if name not in CASES]:
        parser.error(f"there is no case {unknown[0]}. The cases are {', '.join(CASES)}")
    if args.length is not None and (args.mode != "time" or args.length < 1):
        parser.error("--length is only for `time`, and must be at least 1")
    leave_the_network()
    if args.mode == "time":
        failed = [name for name in args.names or CASES if not time_tool(name, args)]
        sys.exit(f"Runs have failed in: {', '.join(failed)}" if failed else 0)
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

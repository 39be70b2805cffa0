"""`thinwire share` beside `python`, by the README's commands, on hosts of one core.

    python benchmarks/sharing/speed.py example [--repeats 3] [--only cable]
    python benchmarks/sharing/speed.py real-size [--repeats 3] [--only "half the speed"]

`example` trains the tutorial's script, and times it from the command to its end. `real-size` has
real bytes, codecs and TLS, but sleeps in place of a GPU, and times the steps after the checks.
Both need root and two idle cores. Each run is appended to `--out`, and is not repeated.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from _spread import spread
from netns import Lab, awake, why_not

HERE = Path(__file__).resolve().parent
ENV = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "PYTHONUNBUFFERED": "1"}
TIMED_STEPS = 6


@dataclass(frozen=True)
class Scenario:
    """A link with its round trip in seconds, the joiner's slowness, and the script's arguments."""

    rate: str = "940mbit"
    round_trip: float = 0.0
    slowdown: float = 1.0
    arguments: str = "4 2 6"
    steps: int = 20


SCENARIOS = {
    "example": {
        "cable": Scenario(arguments="book.txt", steps=120),
        "20 Mbit/s": Scenario("20mbit", arguments="book.txt", steps=120),
    },
    "real-size": {
        "cable, equal": Scenario(),
        "Wi-Fi, equal": Scenario("145mbit", 0.005, steps=22),
        "between homes, equal": Scenario("50mbit", 0.03, steps=28),
        "cable, half the speed": Scenario(slowdown=2),
        "Wi-Fi, half the speed": Scenario("145mbit", 0.005, 2, steps=22),
        "between homes, half the speed": Scenario("50mbit", 0.03, 2, steps=28),
        "cable, fast cards": Scenario(arguments="1.5 1 4", steps=22),
        "cable, 50 times slower": Scenario(slowdown=50),
        "1 Mbit/s": Scenario("1mbit", steps=10),
    },
}


def run(kind: str, scenario: Scenario, shared: bool) -> dict[str, Any]:
    """One run's figures, in new folders."""
    is_example = kind == "example"
    script = HERE / ("../../examples/finetune_plain.py" if is_example else "_real_size_script.py")
    steps = scenario.steps if shared or is_example else TIMED_STEPS + 1
    words = [script.name, *scenario.arguments.split(), str(steps)]
    if shared:
        words = ["-m", "thinwire", "share", *([] if is_example else ["--hosts", "2"]), *words]
    with (
        Lab(2, scenario.rate, delay=scenario.round_trip / 2) as lab,
        tempfile.TemporaryDirectory() as folder,
        tempfile.TemporaryDirectory() as empty,
    ):
        shutil.copy(script, folder)
        Path(folder, "book.txt").write_text("".join(topics.values()), "utf-8")
        began = time.perf_counter()
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        first = lab.start_on(0, _python(0, *words), cwd=folder, env=ENV, **streams)
        output = ""
        for line in first.stdout:
            output += line
            if invitation := re.search(r"thinwire join (\S+)", line):
                join = _python(1, "-m", "thinwire", "join", "--yes", invitation[1])
                env = ENV | {"SLOWDOWN": str(scenario.slowdown)}
                lab.start_on(
                    1, join, cwd=empty, env=env, **streams | {"stdout": subprocess.DEVNULL}
                )
        if first.wait():
            sys.exit(f"the run has failed:\n{output}")
        figures: dict[str, Any] = {"seconds": time.perf_counter() - began, "output": output}
        for report in Path(folder).glob("runs/*/share.json"):
            figures["report"] = json.loads(report.read_text("utf-8"))
    if is_example:
        return figures | {"loss": float(re.findall(r"(\S+) after$", output, re.M)[-1])}
    ends = list(map(float, re.findall(r"step ends at ([\d.]+)", output)))
    return figures | {"seconds": (ends[-1] - ends[-1 - TIMED_STEPS]) / TIMED_STEPS}


def _python(core: int, *words: str) -> list[str]:
    return ["taskset", "-c", str(core), sys.executable, *words]


def _row(name: str, pairs: list[tuple[dict[str, Any], dict[str, Any]]]) -> str:
    cells = [name, *(spread([pair[side]["seconds"] for pair in pairs]) for side in (0, 1))]
    cells.append(spread([alone["seconds"] / shared["seconds"] for alone, shared in pairs]))
    if "loss" in pairs[0][0]:
        cells += [", ".join(str(pair[side]["loss"]) for pair in pairs) for side in (0, 1)]
        cells.append(spread([b["report"]["seconds_alone"] / a["seconds"] for a, b in pairs]))
    return f"| {' | '.join(cells)} |"


def main() -> None:
    """Make the runs that are missing, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=SCENARIOS)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--only", default="", help="a pattern for the scenarios' names")
    parser.add_argument("--out", type=Path, default=Path("build/share_speed.jsonl"))
    args = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    columns = ["scenario", "python, s", "share, s", "gain"]
    if args.kind == "example":
        from transformers import AutoModelForCausalLM, AutoTokenizer

        for kind in (AutoModelForCausalLM, AutoTokenizer):  # the hosts have no route to the hub
            kind.from_pretrained("distilbert/distilgpt2")
        columns += ["python's loss", "share's loss", "closing line's time alone over python's"]
    args.out.parent.mkdir(parents=True, exist_ok=True)
    args.out.touch()
    stored = dict(map(json.loads, args.out.read_text("utf-8").splitlines()))

    def figures(name: str, repeat: int, shared: bool) -> dict[str, Any]:
        scenario = SCENARIOS[args.kind][name]
        key = f"{args.kind}; {name if shared else scenario.arguments}; {repeat}"
        if key not in stored:
            with awake():
                stored[key] = run(args.kind, scenario, shared)
            with args.out.open("a", encoding="utf-8") as file:
                print(json.dumps([key, stored[key]]), file=file)
        return stored[key]

    print(f"| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    for name in filter(re.compile(args.only).search, SCENARIOS[args.kind]):
        pairs = [(figures(name, i, False), figures(name, i, True)) for i in range(args.repeats)]
        print(_row(name, pairs), flush=True)


if __name__ == "__main__":
    main()

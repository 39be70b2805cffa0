"""The steps of `thinwire share` beside those of `python`, for Llama 8B's LoRA on simulated cards.

    python benchmarks/sharing/speed.py [--repeats 1] [--only "half the speed"]
    python benchmarks/sharing/speed.py --only "Python's time" --beside OTHER/.venv/bin/python

The modules, tensors, kernels of the codecs, bytes on the link and TLS are real in number. The card
is that of tests/helpers, an RTX 4090 by published figures. The last steps are timed, after the
first checks. `python` runs once, since the card's clock sets its steps.

It needs root and two idle cores. Each run is kept in `--out`, and is not repeated.

`make bench` leaves this script out: it needs root and half an hour.
"""

from __future__ import annotations

import argparse
import itertools
import operator
import re
import statistics
import subprocess
import sys
from dataclasses import asdict, dataclass, replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from _codec_times import codec_times
from _runs import run_python, run_shared

from common._spread import spread
from common._stored_rows import Row, StoredRows
from common.netns import Lab, awake, why_not

SCRIPT = Path(__file__).resolve().with_name("_real_size_script.py")
LOOP = SCRIPT.with_name("_real_size_loop.py")
FILES = [SCRIPT, LOOP, SCRIPT.with_name("_real_size.py")]
HELPERS = SCRIPT.parents[2] / "tests/helpers"
VALUES = 42_000_000
TIMED_STEPS = 6
TIMED_CALLS = 18
"""For a loop with one call a step."""


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A link with its round trip in seconds, the hosts, and the script's settings.

    Args:
        step: The card's seconds for a step, a micro-batch's rows, and a step's micro-batches.
        options: Those of `thinwire share`.
    """

    rate: str = "940mbit"
    round_trip: float = 0.0
    slowdown: float = 1.0
    hosts: int = 2
    step: str = "4 2 6"
    steps: int = 22
    options: str = ""

    @property
    def alone(self) -> Scenario:
        """The same script for `python`."""
        return type(self)(hosts=1, step=self.step, steps=self.steps)


class Loop(Scenario):
    """A plain loop in place of the Trainer, which is shared by whole calls."""


FOUR_CALLS = Loop(step="6 1 4", steps=12)
ONE_CALL = Loop(step="1.5 1 1", steps=46, options="--hosts 2 --delay")
FAST = Scenario(step="1.5 1 4", steps=28)

SCENARIOS = {
    "one PC, equal": Scenario(hosts=1, options="--devices cpu,cpu --hosts 2"),
    "cable, equal": Scenario(),
    "Wi-Fi, equal": Scenario(rate="145mbit", round_trip=0.005),
    "between homes, equal": Scenario(rate="50mbit", round_trip=0.03),
    "cable, half the speed": Scenario(slowdown=2),
    "cable, fast cards": FAST,
    "no joiner": replace(FAST, hosts=1),
    "a loop with four calls a step": FOUR_CALLS,
    "a loop with one call a step": ONE_CALL,
    "a loop with four calls, half the speed": replace(FOUR_CALLS, slowdown=2),
    "a loop with one call, half the speed": replace(ONE_CALL, slowdown=2),
}

EXCHANGE = replace(FAST, steps=15, options="--parts 1:1 --bits 4")
"""For the time in Python, which doesn't depend on the card's."""


def run(scenario: Scenario, shared: bool, python: str = sys.executable) -> Row:
    """The seconds and the costs of each step, the whole time, and what thinwire has said."""
    script = LOOP if isinstance(scenario, Loop) else SCRIPT
    words = [script.name, *scenario.step.split(), str(scenario.steps)]
    first = {"PYTHONPATH": str(HELPERS)}
    joiner = first | {"SLOWDOWN": str(scenario.slowdown)}
    env = dict(enumerate([first] + [joiner] * (scenario.hosts - 1)))
    with Lab(scenario.hosts, scenario.rate, delay=scenario.round_trip / 2) as lab, awake():
        if shared:
            options = scenario.options.split() or ["--hosts", str(scenario.hosts)]
            result = run_shared(lab, FILES, [*options, *words], env, lambda _: [python])
        else:
            (result,) = run_python(lab, FILES, words, env, lambda _: [python])
    ends = [float(end) for _, end in result.find(r"step ends at ([\d.]+)")]
    costs = [list(map(float, line.split())) for _, line in result.find("step adds (.*)")]
    return {
        "steps": [round(b - a, 3) for a, b in itertools.pairwise(ends)],
        "costs": costs[-TIMED_STEPS:],
        "seconds": round(result.seconds, 1),
        "seconds_alone": result.report.get("seconds_alone"),
        "lines": [line for _, line in result.find("thinwire: (.*)")],
    }


def cells_of(scenario: Scenario, pairs: list[tuple[Row, Row]]) -> list[str]:
    """A scenario's figures, from its runs under `python` and under `share`."""
    # A full collection of garbage takes 0.3 s, and may lie in the last steps of either run.
    # Under the delay, short and long steps take turns.
    middle = statistics.mean if isinstance(scenario, Loop) else statistics.median
    count = TIMED_CALLS if scenario.step == ONE_CALL.step else TIMED_STEPS
    times = [[middle(row["steps"][-count:]) for row in pair] for pair in pairs]
    said = " ".join(line for _, shared in pairs for line in shared["lines"])
    bits = ", ".join(dict.fromkeys(re.findall(r"travel in (\d+) bits", said)))
    estimates = [b["seconds_alone"] / a["seconds"] for a, b in pairs if b["seconds_alone"]]
    return [
        str(len(pairs)),
        spread([alone for alone, _ in times]),
        spread([alone / shared for alone, shared in times]),
        bits + ", delayed" * ("the step before" in said or "step late" in said),
        f"{max(max(shared['steps'][-count:]) for _, shared in pairs):.3g}",
        spread(estimates) if estimates else "",
    ]


def describe_costs(pairs: list[tuple[Row, Row]]) -> str:
    """What a divided step adds on the first host, beyond the Trainer's own work between passes."""
    added = []
    for alone, shared in pairs:
        usual = list(map(statistics.median, zip(*alone["costs"], strict=True)))
        divided = (costs for costs in shared["costs"] if costs[2] > usual[2])  # by their waits
        added += [map(operator.sub, costs, usual) for costs in divided]
    seconds, simulated, waits, kernels = zip(*added, strict=True)
    own = [1000 * (total - x) for total, x in zip(seconds, simulated, strict=True)]
    return (
        f"{spread(own)} ms of Python, {spread([1000 * x for x in simulated])} ms in the simulator, "
        f"{statistics.median(waits):.0f} waits and {statistics.median(kernels):.0f} kernels"
    )


def version_of(python: str) -> str:
    """That of the thinwire which this Python imports."""
    code = "import thinwire; print(thinwire.__version__)"
    return subprocess.check_output([python, "-c", code], text=True).strip()


def main() -> None:
    """Make the runs that are missing, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=1)
    parser.add_argument("--only", default="", help="a pattern for the scenarios' names")
    parser.add_argument("--beside", help="another version's Python, to compare the time in Python")
    parser.add_argument("--out", type=Path, default=SCRIPT.parents[1] / "results/share_speed.jsonl")
    args = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    stored = StoredRows(args.out)
    repeats = range(args.repeats)

    def figures(scenario: Scenario, repeat: int, shared: bool, python: str = sys.executable) -> Row:
        settings = asdict(scenario) | {"repeat": repeat, "shared": shared}
        if python != sys.executable:
            settings["version"] = version_of(python)
        return stored.get(settings, lambda: run(scenario, shared, python))

    columns = ["scenario", "runs", "python's step, s", "gain", "bits", "longest step, s"]
    columns.append("the closing line's time alone over python's")
    print(f"| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    for name in filter(re.compile(args.only).search, SCENARIOS):
        scenario = SCENARIOS[name]
        pairs = [(figures(scenario.alone, 0, False), figures(scenario, i, True)) for i in repeats]
        print(f"| {' | '.join([name, *cells_of(scenario, pairs)])} |", flush=True)
    if re.search(args.only, "Python's time"):
        for python in filter(None, [sys.executable, args.beside]):
            alone = FAST.alone
            pairs = [
                (figures(alone, 0, False), figures(EXCHANGE, i, True, python)) for i in repeats
            ]
            print(f"In version {version_of(python)}, a step adds {describe_costs(pairs)}.")
    if re.search(args.only, "codecs"):
        times = stored.get({"codecs": 4}, lambda: codec_times(VALUES, bits=4))
        for stage, seconds in times.items():
            print(f"On a CPU, in 4 bits, {stage} in {spread(seconds)} s.")


if __name__ == "__main__":
    main()

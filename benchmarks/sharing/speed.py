"""The steps of `thinwire share` beside those of `python`, with 42M trained values.

    python benchmarks/sharing/speed.py [--repeats 3] [--only "half the speed"]

Bytes, codecs and TLS are real, but sleeps stand in for the GPU. The last steps are timed, after the
first checks. It needs root and two idle cores. Each run is kept in `--out`, and is not repeated.
"""

from __future__ import annotations

import argparse
import itertools
import re
import statistics
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from _codec_times import codec_times
from _runs import run_python, run_shared

from common._spread import spread
from common._stored_rows import Row, StoredRows
from common.netns import Lab, awake, why_not

SCRIPT = Path(__file__).resolve().with_name("_real_size_script.py")
WEIGHTS = 4 * 42_000_000
TIMED_STEPS = 4


@dataclass(frozen=True)
class Scenario:
    """A link with its round trip in seconds, the hosts, and the script's settings."""

    rate: str = "940mbit"
    round_trip: float = 0.0
    slowdown: float = 1.0
    hosts: int = 2
    arguments: str = "4 2 6"
    shrink: int = 1
    freeze: int = 0
    steps: int = 17


SCENARIOS = {
    "cable, equal": Scenario(),
    "Wi-Fi, equal": Scenario("145mbit", 0.005, steps=19),
    "between homes, equal": Scenario("50mbit", 0.03, steps=24),
    "cable, half the speed": Scenario(slowdown=2),
    "Wi-Fi, half the speed": Scenario("145mbit", 0.005, 2, steps=19),
    "between homes, half the speed": Scenario("50mbit", 0.03, 2, steps=24),
    "cable, fast cards": Scenario(arguments="1.5 1 4", steps=22),
    "four hosts, a tenth of values and cable": Scenario("94mbit", hosts=4, shrink=10, steps=22),
    "eight hosts, a tenth of values and cable": Scenario("94mbit", hosts=8, shrink=10, steps=26),
    "four hosts, for the memory": Scenario(hosts=4),
    "no joiner": Scenario(hosts=1, steps=5),
    "a joiner that is 50 times slower": Scenario(slowdown=50, steps=22),
    "1 Mbit/s": Scenario("1mbit", steps=7),
    "a joiner that freezes": Scenario(freeze=8, steps=8),
}


def run(scenario: Scenario, shared: bool) -> Row:
    """The seconds of each step, the first host's peak memory, and what thinwire has said."""
    words = [SCRIPT.name, *scenario.arguments.split(), str(scenario.steps)]
    first = {"SHRINK": str(scenario.shrink)}
    joiner = first | {"SLOWDOWN": str(scenario.slowdown), "FREEZE": str(scenario.freeze)}
    env = dict(enumerate([first] + [joiner] * (scenario.hosts - 1)))
    with Lab(scenario.hosts, scenario.rate, delay=scenario.round_trip / 2) as lab, awake():
        if shared:
            result = run_shared(lab, [SCRIPT], ["--hosts", str(scenario.hosts), *words], env)
        else:
            (result,) = run_python(lab, [SCRIPT], words, env)
    ends = [float(end) for _, end in result.find(r"step ends at ([\d.]+)")]
    return {
        "steps": [round(b - a, 3) for a, b in itertools.pairwise(ends)],
        "memory": int(result.find(r"peak memory (\d+)")[0][1]),
        "lines": [line for _, line in result.find("thinwire: (.*)")],
    }


def cells_of(scenario: Scenario, pairs: list[tuple[Row, Row]]) -> list[str]:
    """A scenario's figures, from its runs under `python` and under `share`."""
    times = [[statistics.mean(row["steps"][-TIMED_STEPS:]) for row in pair] for pair in pairs]
    said = " ".join(line for _, shared in pairs for line in shared["lines"])
    bits = ", ".join(dict.fromkeys(re.findall(r"travel in (\d+) bits", said)))
    copies = [(b["memory"] - a["memory"]) * scenario.shrink / WEIGHTS for a, b in pairs]
    return [
        str(len(pairs)),
        spread([alone for alone, _ in times]),
        spread([alone / shared for alone, shared in times]),
        f"{1 + (scenario.hosts - 1) / scenario.slowdown:.3g}",
        bits + ", delayed" * ("the step before" in said),
        f"{max(max(shared['steps'][-TIMED_STEPS:]) for _, shared in pairs):.3g}",
        spread(copies),
    ]


def main() -> None:
    """Make the runs that are missing, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--only", default="", help="a pattern for the scenarios' names")
    parser.add_argument("--out", type=Path, default=SCRIPT.parents[1] / "results/share_speed.jsonl")
    args = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    stored = StoredRows(args.out)

    def figures(scenario: Scenario, repeat: int, shared: bool) -> Row:
        settings = asdict(scenario) | {"repeat": repeat, "shared": shared}
        return stored.get(settings, lambda: run(scenario, shared))

    columns = ["scenario", "runs", "python's step, s", "gain", "limit", "bits", "longest step, s"]
    columns.append("more memory, in copies of the weights")
    print(f"| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    for name in filter(re.compile(args.only).search, SCENARIOS):
        shared = SCENARIOS[name]
        alone = Scenario(hosts=1, arguments=shared.arguments, shrink=shared.shrink, steps=5)
        pairs = [(figures(alone, i, False), figures(shared, i, True)) for i in range(args.repeats)]
        print(f"| {' | '.join([name, *cells_of(shared, pairs)])} |", flush=True)
    if re.search(args.only, "codecs"):
        times = stored.get({"codecs": 4}, lambda: codec_times(WEIGHTS // 4, bits=4))
        for stage, seconds in times.items():
            print(f"In 4 bits, {stage} in {spread(seconds)} s.")


if __name__ == "__main__":
    main()

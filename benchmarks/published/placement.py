"""Time and cost of a placement decision, each solver beside the mixed-integer one.

    python benchmarks/published/placement.py [--scenarios 3]

Times are processor time, learning included. Each scenario is drawn anew and gives one ratio; the
table has their median and range. Exit code 1 if ddto-refined misses a target at the largest size.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from statistics import mean, median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from thinwire.api.reproduce.ddto import random_scenario
from thinwire.planner.placement import compare

SIZES = ((5, 3), (10, 4), (20, 5))
PEER, JUDGED = "mixed-integer", "ddto-refined"
SOLVERS = (PEER, "greedy", "priced", JUDGED)


def main() -> int:
    """Print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--scenarios", type=int, default=3)
    seeds = range(parser.parse_args().scenarios)
    print(f"| devices × tasks | solver | ms | times faster than {PEER} | above the bound |")
    print("|---|---|---|---|---|")
    met = False
    for size in SIZES:
        runs = [compare(random_scenario(*size, i), SOLVERS, num_decisions=1000) for i in seeds]
        for i, name in enumerate(SOLVERS):
            faster = [run[0].seconds / run[i].seconds for run in runs]
            above = mean(float(run[i].late(run[i].ratios).mean()) - 1 for run in runs)
            ms = 1e3 * median(run[i].seconds for run in runs)
            cells = f"{ms:.1f} | {spread(faster) if i else ''} | {100 * above:.2f} %"
            print(f"| {size[0]} × {size[1]} | {name} | {cells} |", flush=True)
            if (size, name) == (SIZES[-1], JUDGED):
                met = median(faster) >= 20 and above <= 0.02
    print(f"\n{JUDGED} at least 20 times faster, within 2 %: {'met' if met else 'MISSED'}")
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())

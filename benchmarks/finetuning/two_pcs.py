"""The gain that `thinwire run --hosts` states, beside the gain over a separate run on one host.

    python benchmarks/finetuning/two_pcs.py [--repeats 3] [--steps 100] [--paced]

Two hosts of one core each train an unedited Trainer script by the README's two commands. The fast
host also trains on as many samples alone, without thinwire. The script's own clock times both runs.
It needs root and two idle cores, and a repeat takes about four minutes.

With `--paced`, the batch is small and the forward pass waits until 0.15 s have passed, as if for a
GPU. Use that where the speed of the cores drifts from one run to the next, as on a shared machine.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from common.netns import Lab, awake, why_not

SCENARIOS = {
    "equal hosts, 100 Mbit/s": (0.0, 1, []),
    "one host half as fast, 100 Mbit/s": (0.0, 2, []),
    "equal hosts, 100 Mbit/s, 50 ms, --method ddp": (0.05, 1, ["--method", "ddp"]),
}
"""The link's delay in seconds, the slowdown of the second host, and the flags."""

TOLERANCE = 0.1
ENV = os.environ | {"OMP_NUM_THREADS": "1"}


def _number(pattern: str, output: str) -> float:
    if (match := re.search(pattern, output)) is None:
        sys.exit(f"the run has failed:\n{output}")
    return float(match[1])


def alone(folder: Path, steps: int) -> float:
    """Seconds of the script on one core."""
    command = ["taskset", "-c", "0", sys.executable, "train.py", str(steps)]
    done = subprocess.run(command, cwd=folder, env=ENV, capture_output=True, text=True)
    return _number(r"seconds: (\S+)", done.stdout + done.stderr)


def together(folder: Path, steps: int, scenario: str) -> tuple[float, float]:
    """Seconds of the script on both hosts, and the summary's bound on the speed-up."""
    delay, slowdown, flags = SCENARIOS[scenario]
    with Lab(2, "100mbit", delay=delay) as lab, tempfile.TemporaryDirectory() as empty:
        first = lab.start_on(
            0,
            [*_thinwire(0), "run", "--hosts", "2", *flags, "train.py", str(steps)],
            **{"cwd": folder, "env": ENV, "text": True},
            **{"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT},
        )
        invitation = next(line.split()[-1] for line in first.stdout if "thinwire join" in line)
        second = lab.start_on(
            1,
            [*_thinwire(1), "join", invitation, "--yes"],
            **{"cwd": empty, "env": ENV | {"SLOWDOWN": str(slowdown)}},
            **{"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL},
        )
        output = first.stdout.read()
        second.wait(60)
    print(*(line for line in output.splitlines() if "hosts trained" in line), file=sys.stderr)
    return _number(r"seconds: (\S+)", output), _number(r"speed-up is at most ([\d.]+)×", output)


def _thinwire(core: int) -> list[str]:
    return ["taskset", "-c", str(core), sys.executable, "-m", "thinwire"]


def main() -> int:
    """Print the table. Returns 1 if a stated gain is more than a tenth off."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--paced", action="store_true", help="hosts wait instead of computing")
    args = parser.parse_args()
    ENV["PACE"] = "0.15" if args.paced else "0"
    if reason := why_not():
        sys.exit(reason)
    gains: dict[str, list[tuple[float, float]]] = {scenario: [] for scenario in SCENARIOS}
    with tempfile.TemporaryDirectory() as name, awake():
        shutil.copy(Path(__file__).with_name("_two_pcs_script.py"), Path(name, "train.py"))
        for _ in range(args.repeats):
            one_host = alone(Path(name), 2 * args.steps)
            for scenario, pairs in gains.items():
                seconds, stated = together(Path(name), args.steps, scenario)
                pairs.append((stated, one_host / seconds))
    print("| scenario | stated gain | measured gain | stated / measured |\n|---|---|---|---|")
    worst = 0.0
    for scenario, pairs in gains.items():
        ratios = [stated / measured for stated, measured in pairs]
        columns = [*zip(*pairs, strict=True), ratios]
        print(f"| {scenario} | {' | '.join(map(spread, columns))} |")
        worst = max(worst, abs(median(ratios) - 1))
    return int(worst > TOLERANCE)


if __name__ == "__main__":
    sys.exit(main())

"""What thinwire's own Python costs under `share`, beside another checkout's.

    python benchmarks/sharing/own_cost.py --beside OTHER/.venv/bin/python
    python benchmarks/sharing/own_cost.py start --repeats 5

adapters   The first host's processor time in a step, in all threads, beyond the script's own. The
           model has the modules and tensors of kohya's SDXL with LoRA, and gradients are delayed.
short      Steps of about 2 ms beside those of `python`: with nobody joined, and with a joiner that
           can't help. The first 200 steps hold that joiner's start, and aren't timed.
start      The time that `share` adds to a training of one step, apart from torch's own start.

The runs of the two checkouts alternate. Both packages are compiled first, as pip does. It needs two
idle cores, and takes under four minutes with the defaults.

`make bench` leaves this script out, like all of its folder.
"""

from __future__ import annotations

import argparse
import functools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from common._tables import markdown
from thinwire._base.allocator import variables_to_keep_memory

HERE = Path(__file__).resolve().parent
SHARE = ["-m", "thinwire", "share", "--listen", "127.0.0.1:0"]
WITH_JOINER = [*SHARE, "--devices", "cpu,cpu", "--hosts", "2"]

COMPILE = "import compileall, thinwire; compileall.compile_dir(thinwire.__path__[0], quiet=2)"

Figures = dict[str, dict[str, float]]
"""One repetition's results, by the figure's name and then by the checkout."""


def run(python: str, words: Sequence[str], script: str, *arguments: object) -> Any:
    """What a script prints last."""
    variables = os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "-1"}
    variables |= variables_to_keep_memory()  # which `share` would otherwise have alone
    with tempfile.TemporaryDirectory() as folder:
        shutil.copy(HERE / script, folder)
        command = [python, *words, script, *map(str, arguments)]
        ended = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)
    if ended.returncode:
        sys.exit(f"{' '.join(command)} has failed:\n{ended.stderr}")
    return json.loads(ended.stdout.splitlines()[-1])


def adapters(pythons: Mapping[str, str]) -> Figures:
    plain = run(sys.executable, [], "_own_cost_adapters.py", 6)[2:]
    passes = median(step["passes"] for step in plain)
    rest = median(step["step"] - step["passes"] for step in plain)
    own = {}
    for name, python in pythons.items():
        words = [*WITH_JOINER, "--parts", "1:1", "--delay"]
        steps = run(python, words, "_own_cost_adapters.py", 22)[6:]
        if fmean(step["calls"] for step in steps) > 0.7:
            sys.exit(f"the joiner of {name} has computed too few calls")
        costs = [step["step"] - step["calls"] * passes - rest for step in steps]
        # The hosts take turns, so a pair of steps is the unit. The median leaves the checks out.
        own[name] = median(map(fmean, zip(costs[::2], costs[1::2], strict=True)))
    return {"SDXL's adapters: thinwire's processor time in a step, s": own}


def short(pythons: Mapping[str, str]) -> Figures:
    def length(python: str, words: Sequence[str]) -> float:
        times = run(python, words, "_own_cost_short.py", 3000)
        return times["steps"] / times["units"]

    plain = length(sys.executable, [])
    return {
        f"steps of 2 ms {case}, times as long as under `python`": {
            name: length(python, words) / plain for name, python in pythons.items()
        }
        for case, words in (("with nobody joined", SHARE), ("with a useless joiner", WITH_JOINER))
    }


def start(pythons: Mapping[str, str]) -> Figures:
    """torch's own start varies by more than thinwire's takes, so each run leaves it out."""

    def outside_torch(python: str, words: Sequence[str]) -> list[float]:
        began = now()
        in_torch = run(python, words, "_own_cost_empty.py", *standard)
        return [end - begin - x for begin, end, x in zip(began, now(), in_torch, strict=True)]

    standard = standard_modules_of_torch()
    plain = outside_torch(sys.executable, [])
    shared = {name: outside_torch(python, SHARE) for name, python in pythons.items()}
    return {
        f"the {clock} that `share` adds to an empty training, s": {
            name: seconds[index] - plain[index] for name, seconds in shared.items()
        }
        for index, clock in enumerate(["time", "processor time"])
    }


@functools.cache
def standard_modules_of_torch() -> list[str]:
    code = "import sys, torch; print(*sys.modules)"
    names = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    return [name for name in names if name.partition(".")[0] in sys.stdlib_module_names]


def now() -> tuple[float, float]:
    """The time, and the processor time of the commands that have ended."""
    times = os.times()
    return time.perf_counter(), times.children_user + times.children_system


PARTS: dict[str, Callable[[Mapping[str, str]], Figures]] = {
    "adapters": adapters,
    "short": short,
    "start": start,
}


def table(repetitions: Sequence[Figures]) -> str:
    rows = []
    for figure, by_checkout in repetitions[0].items():
        values = {name: [x[figure][name] for x in repetitions] for name in by_checkout}
        row = {"figure": figure, **{name: spread(own) for name, own in values.items()}}
        if "the other" in values:
            pairs = zip(values["this checkout"], values["the other"], strict=True)
            row["ratio"] = spread([this / other for this, other in pairs])
        rows.append(row)
    return markdown(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", help=f"some of: {', '.join(PARTS)}")
    parser.add_argument("--beside", help="the Python of another checkout")
    parser.add_argument("--repeats", type=int, default=2)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"there is no part {unknown.pop()}")
    pythons = {"this checkout": sys.executable}
    if options.beside:
        pythons["the other"] = os.path.abspath(options.beside)
    for python in pythons.values():
        subprocess.run([python, "-c", COMPILE], check=True)
    repetitions = []
    for _ in range(options.repeats):
        figures: Figures = {}
        for part in options.parts or PARTS:
            figures |= PARTS[part](pythons)
        repetitions.append(figures)
        pythons = dict(reversed(pythons.items()))
    print(table(repetitions))


if __name__ == "__main__":
    main()

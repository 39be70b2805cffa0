"""What thinwire's own Python costs under `share`, beside another checkout's.

    python benchmarks/sharing/own_cost.py --beside OTHER/.venv/bin/python
    python benchmarks/sharing/own_cost.py start --repeats 5

adapters   The first host's processor time in a step, in all threads, beyond the script's own. The
           model has the modules and tensors of kohya's SDXL with LoRA, and gradients are delayed.
short      Steps of about 2 ms beside those of `python`: with nobody joined, and with a joiner that
           can't help. The first 200 steps hold that joiner's start, and aren't timed.
start      The time that `share` adds to a training of one step, apart from torch's own start.

`python` and the checkouts are timed in turns. Both packages are compiled first, as pip does. It
needs Linux and two idle cores, and takes under four minutes with the defaults.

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
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._processes import Launch
from common._spread import spread
from common._tables import markdown
from common._turns import Command, take_turns
from sharing._runs import ENVIRONMENT

HERE = Path(__file__).resolve().parent
SHARE = ["-m", "thinwire", "share", "--listen", "127.0.0.1:0"]
WITH_JOINER = [*SHARE, "--devices", "cpu,cpu", "--hosts", "2"]

COMPILE = "import compileall, thinwire; compileall.compile_dir(thinwire.__path__[0], quiet=2)"

Figures = dict[str, dict[str, float]]
"""One repetition's results, by the figure's name and then by the checkout."""


def run(commands: Sequence[Sequence[str]]) -> list[tuple[float, Any]]:
    """Time these commands in turns. Returns each one's seconds, and the JSON that it prints."""
    env = os.environ | ENVIRONMENT | {"CUDA_VISIBLE_DEVICES": "-1"}
    timed = []
    with tempfile.TemporaryDirectory() as parent:
        for number, words in enumerate(commands):
            (folder := Path(parent, str(number))).mkdir()
            script = next(word for word in words if word.endswith(".py"))
            shutil.copy(HERE / script, folder)
            launch = Launch(words=words, folder=folder, env=env, log=folder.with_suffix(".log"))
            timed.append(Command(script, [launch]))
        take_turns(timed)
    if any(command.failure for command in timed):
        sys.exit(1)
    runs = [command.runs[0] for command in timed]
    return [(x.seconds, json.loads(x.find(r"^([\[{].*[]}])$")[-1][1])) for x in runs]


def adapters(pythons: Mapping[str, str]) -> Figures:
    script = "_own_cost_adapters.py"
    words = [*WITH_JOINER, "--parts", "1:1", "--delay", script, "22"]
    commands = [[sys.executable, script, "10"], *([python, *words] for python in pythons.values())]
    plain, *shared = (steps[6:] for _, steps in run(commands))
    passes = median(step["passes"] for step in plain)
    rest = median(step["step"] - step["passes"] for step in plain)
    own = {}
    for name, steps in zip(pythons, shared, strict=True):
        if fmean(step["calls"] for step in steps) > 0.7:
            sys.exit(f"the joiner of {name} has computed too few calls")
        costs = [step["step"] - step["calls"] * passes - rest for step in steps]
        # The hosts take turns, so a pair of steps is the unit. The median leaves the checks out.
        own[name] = median(map(fmean, zip(costs[::2], costs[1::2], strict=True)))
    return {"SDXL's adapters: thinwire's processor time in a step, s": own}


def short(pythons: Mapping[str, str]) -> Figures:
    script = ["_own_cost_short.py", "3000"]
    cases = {"with nobody joined": SHARE, "with a useless joiner": WITH_JOINER}
    shared = [[python, *words, *script] for words in cases.values() for python in pythons.values()]
    lengths = (x["steps"] / x["units"] for _, x in run([[sys.executable, *script], *shared]))
    plain = next(lengths)
    return {
        f"steps of 2 ms {case}, times as long as under `python`": {
            name: next(lengths) / plain for name in pythons
        }
        for case in cases
    }


def start(pythons: Mapping[str, str]) -> Figures:
    """torch's own start varies by more than thinwire's takes, so each run leaves it out."""
    script = ["_own_cost_empty.py", *standard_modules_of_torch()]
    commands = [[sys.executable, *script], *([x, *SHARE, *script] for x in pythons.values())]
    plain, *shared = (seconds - printed["in_torch"] for seconds, printed in run(commands))
    added = {name: seconds - plain for name, seconds in zip(pythons, shared, strict=True)}
    return {"the time that `share` adds to an empty training, s": added}


@functools.cache
def standard_modules_of_torch() -> list[str]:
    code = "import sys, torch; print(*sys.modules)"
    names = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    return [name for name in names if name.partition(".")[0] in sys.stdlib_module_names]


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

"""`thinwire run` on very slow links, with its default rounds of signs and with dense rounds.

    python benchmarks/links/thin_rounds.py --text TEXT           about a quarter of an hour
    python benchmarks/links/thin_rounds.py                       only prints the stored runs

An unedited script trains a small transformer from scratch on real processes. Runs in --out are not
repeated. choosing/auto.md has the method. It needs Linux, iproute2, and root or user namespaces.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import ROOT, compile_kernels, measured_code
from common._hosts import await_end, await_idle_cores, invitation_in
from common._stored_rows import Row, StoredRows
from common._tables import markdown
from common.netns import Lab, isolate, why_not

RESULTS = ROOT / "benchmarks/results/thin_rounds.jsonl"
SCRIPT = Path(__file__).resolve().with_name("_thin_script.py")
WAYS = {"signs": (), "dense": ("--method", "continuous:signs=false")}
"""The options of `thinwire run` for each kind of round."""
STEPS, BATCH, STEP_SECONDS = 300, 8, 0.1
SEEDS = (1, 2)
LENGTHS = (0.4, 0.6, 0.8, 1.0)
"""Of one host's trainings, each with its own schedule, as parts of the others' length."""


class Setting(NamedTuple):
    """Hosts and a schedule. `delay` is in seconds one way, and `slowdown` is the second host's."""

    title: str
    hosts: int
    link: str
    delay: float = 0.0
    slowdown: float = 1.0
    constant: int = 0


SETTINGS = (
    Setting("four hosts, an exchange of 80 steps", 4, "1500kbit"),
    Setting("two uneven hosts, 300 steps, 100 ms, a constant rate", 2, "270kbit", 0.05, 1.5, 1),
)


def _script(setting: Setting, seed: int, out: Path, **more: object) -> list[str]:
    flags = {"text": "text.txt", "out": out, "steps": STEPS, "batch": BATCH, "seed": seed}
    flags |= {"constant": setting.constant, **more}
    return ["train.py", *(f"--{name}={value}" for name, value in flags.items())]


def _losses(home: Path, words: Sequence[str]) -> Row:
    """Run the script in a plain process, which ends by scoring the saved models."""
    subprocess.run([sys.executable, *words], cwd=home, check=True)
    return json.loads((home / "losses.json").read_text())


def train_alone(setting: Setting, seed: int, length: float, home: Path) -> Row:
    """One process takes all ranks' batches as one, so at full length it trains DDP's model."""
    sizes = {"steps": round(length * STEPS), "batch": setting.hosts * BATCH}
    return _losses(home, _script(setting, seed, home, **sizes))


def train_on_hosts(setting: Setting, seed: int, way: str, home: Path) -> Row:
    """Under `thinwire run`, with the options of one of `WAYS`."""
    source = ROOT / "src"
    env = os.environ | {"PYTHONPATH": str(source), "THINWIRE_VERBOSE": "1"}
    compile_kernels(source)
    await_idle_cores()
    script = _script(setting, seed, home, sleep=STEP_SECONDS / BATCH, slowdown=setting.slowdown)
    log = home / "log"
    # The usual burst would let a whole round of signs pass at once.
    lab = Lab(setting.hosts, setting.link, delay=setting.delay, burst=3028, queue=0.5)
    with lab, log.open("w") as output:
        hosts: list[subprocess.Popen[bytes]] = []
        for host in range(setting.hosts):
            words = ["run", "--hosts", str(setting.hosts), "--no-send", *WAYS[way], *script]
            if host:
                words = ["join", "--yes", invitation_in(log, hosts[0]), *script]
            stream = subprocess.DEVNULL if host else output
            command = [sys.executable, "-m", "thinwire", *words]
            streams = {"stdin": subprocess.DEVNULL, "stdout": stream, "stderr": stream}
            hosts.append(lab.start_on(host, command, cwd=home, env=env, **streams))
        await_end(hosts, log)
        sent = sum(lab.counters(host).sent for host in range(setting.hosts))
    told = [x for x in log.read_text().splitlines() if x.startswith("thinwire: ")]
    return _losses(home, _script(setting, seed, home, score=1)) | {
        "seconds": round(float((home / "seconds").read_text()), 2),
        "sent": sent,
        "told": [line.partition(" Report: ")[0] for line in told if str(home) not in line],
    }


def row_of(setting: Setting, way: str, get: Callable[..., Row]) -> dict[str, str]:
    cells: dict[str, list[str]] = {}
    for seed in SEEDS:
        run = get(setting, seed, way)
        alone = [get(setting, seed, "alone", length)["last"] for length in LENGTHS]
        # The loss falls with the length. Beyond the longest training, that one's time counts.
        length = np.interp(run["last"], alone[::-1], LENGTHS[::-1], left=1.0, right=np.nan)
        seconds_alone = STEPS * STEP_SECONDS * setting.hosts
        gaps = (100 * abs(run[name] / run[f"exact {name}"] - 1) for name in ("middle", "last"))
        figures = {
            "seconds": f"{run['seconds']:.0f}",
            "MB": f"{run['sent'] / 1e6:.1f}",
            "loss above DDP's, %": f"{100 * (run['last'] / alone[-1] - 1):+.1f}",
            "speed-up for the same samples": f"{seconds_alone / run['seconds']:.2f}",
            "at equal loss": f"{length * seconds_alone / run['seconds']:.2f}",
            "saved model beside the exact mean, %": f"{max(gaps):.2f}",
        }
        for name, figure in figures.items():
            cells.setdefault(name, []).append(figure)
    names = {"setting": setting.title, "rounds": way}
    return names | {name: ", ".join(figures) for name, figures in cells.items()}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--text", type=Path, help="trains on this file, such as Tiny Shakespeare")
    parser.add_argument("--out", type=Path, default=RESULTS, help="keeps the runs")
    options = parser.parse_args()
    rows = StoredRows(options.out)
    if options.text:
        isolate()
        if reason := why_not():
            sys.exit(reason)
        os.environ |= {"OMP_NUM_THREADS": "1", "RES_OPTIONS": "attempts:0"}

    with tempfile.TemporaryDirectory() as folder:

        def make(setting: Setting, seed: int, way: str, length: float) -> Row:
            if not options.text:
                sys.exit(f"the table also needs {way} on {setting.title}: give --text")
            home = Path(tempfile.mkdtemp(dir=folder))
            shutil.copy(SCRIPT, home / "train.py")
            shutil.copy(options.text, home / "text.txt")
            if way == "alone":
                return train_alone(setting, seed, length, home)
            return measured_code() | train_on_hosts(setting, seed, way, home)

        def get(setting: Setting, seed: int, way: str, length: float = 1.0) -> Row:
            key = setting._asdict() | {"seed": seed, "way": way, "length": length, "steps": STEPS}
            return rows.get(key, lambda: make(setting, seed, way, length))

        for setting in SETTINGS:
            for seed in SEEDS:  # the ways take turns, since the cores drift
                for way in WAYS:
                    get(setting, seed, way)
        print(markdown([row_of(setting, way, get) for setting in SETTINGS for way in WAYS]))


if __name__ == "__main__":
    main()

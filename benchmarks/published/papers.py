"""The methods of docs/papers.md with fixed settings on one AdamW script, beside one machine.

    sudo python benchmarks/published/papers.py            # losses and bytes, of three seeds
    sudo python benchmarks/published/papers.py --time     # and seconds: five idle minutes

Two hosts have links of 100 Mbit/s. They share this machine's cores, so each batch is slept to its
length, which is three times as long on the second host. Finished runs are kept in
benchmarks/results/papers.jsonl. A command that was stopped goes on from there. Settings were chosen
with `--seeds 0`.

`make bench` leaves this script out: its runs are stored.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import importlib
import json
import lzma
import multiprocessing
import os
import runpy
import subprocess
import sys
import tempfile
from importlib import resources
from pathlib import Path
from statistics import fmean, median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._stored_rows import Row, StoredRows
from common.netns import Lab, why_not

HERE = Path(__file__).resolve().parent
HALF = "the fast host alone, on its half"
ALONE = {HALF: 2, "the fast host alone, on all data": 1}
FOR_SGD = [
    "gtopk:density=0.03",
    "lags:density=0.03",
    "oktopk:density=0.03",
    "odsgd:local_momentum=0",
]
LINES = [
    *(f"{name}:density=0.03:select=updates" for name in ("gtopk", "lags", "oktopk")),
    "diloco:every=10:outer_lr=0.7:outer_momentum=0.3",
    "saps:density=0.05:measure=20",
    "wfbp:groups=merged",
    "odsgd:shards=1",
    "adsp:commits=4",
    "ashl:coarse=4",
    "bytescheduler",
]
LONG_ROUNDS = "diloco:every=20:outer_lr=1:outer_momentum=0.5"
UNSUITED = [*FOR_SGD, LONG_ROUNDS]
SEEDS = [1, 2, 3]
FRESH_SEEDS = [4, 5, 6]
CHOSEN_TWICE = ("diloco", "ashl")
"""Earlier settings of these lines had failed on `SEEDS`, so they are judged on `FRESH_SEEDS`."""
STEPS = 400
BATCHES_A_STEP = 4
TIMED_PACE = 0.007
BUSY_PACE = 0.1
"""Seconds of the fast host's batch where speeds decide the loss: long, so load matters less."""


def serve_runs() -> None:
    """A host imports torch once, and forks for each run that its standard input names."""
    for module in ("torch._dynamo", "thinwire.run._unedited.rank", "thinwire.report.html"):
        importlib.import_module(module)
    for line in sys.stdin:
        child = multiprocessing.get_context("fork").Process(target=train, args=json.loads(line))
        child.start()
        child.join()
        print(child.exitcode, flush=True)


def written_out(method: str) -> str:
    """A row's method with the class's default for each setting that the script would add."""
    from thinwire.methods._fitting import open_keys
    from thinwire.run.settings import MethodSpec

    spec = MethodSpec.parse(method)
    built = spec.build()
    keys = [key for key in open_keys(type(built)) if key not in spec.settings]
    return ":".join([method, *(f"{key}={getattr(built, key)}" for key in keys)])


def train(folder: str, method: str, arguments: list[str], place: dict[str, str]) -> None:
    """One rank of one run, as `python` or `thinwire run` would start it."""
    os.chdir(folder)
    with open("log", "ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    sys.argv = [str(resources.files("thinwire") / "api/reproduce/_examples/train.py"), *arguments]
    if method in ALONE:
        runpy.run_path(sys.argv[0], run_name="__main__")
    else:
        os.environ.update(place)
        sys.argv[:0] = ["thinwire", "run", "--method", written_out(method)]
        runpy.run_module("thinwire", run_name="__main__")


class Hosts(contextlib.ExitStack):
    """The two hosts, which start with the first run."""

    _port = 29500

    @functools.cached_property
    def _started(self) -> tuple[Lab, list[Any]]:
        if reason := why_not():
            sys.exit(reason)
        lab = self.enter_context(Lab(2, "100mbit"))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        env = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "e0"}
        command = [sys.executable, __file__, "--host"]
        return lab, [lab.start_on(host, command, env=env, **pipes) for host in range(2)]

    def run(self, method: str, **settings: float) -> Row:
        """The script's result, with the bytes that both hosts' interfaces have sent."""
        lab, hosts = self._started
        hosts = hosts[: 1 if method in ALONE else 2]
        self._port += 10
        arguments = [f"--{key}={value}" for key, value in settings.items()]
        arguments.append(f"--shares={ALONE.get(method, 2)}")
        place = {"WORLD_SIZE": "2", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        place |= {"MASTER_ADDR": lab.address(0), "MASTER_PORT": str(self._port)}
        text = resources.files("thinwire").joinpath("tasks/shakespeare.txt.xz").read_bytes()
        before = sum(lab.counters(host).sent for host in range(2))
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "text.txt").write_bytes(lzma.decompress(text))
            for rank, host in enumerate(hosts):
                job = [folder, method, arguments, place | {"RANK": str(rank)}]
                print(json.dumps(job), file=host.stdin, flush=True)
            if any(host.stdout.readline() != "0\n" for host in hosts):
                sys.exit(f"{method} has failed:\n{Path(folder, 'log').read_text()}")
            result = json.loads(Path(folder, "result.json").read_text())
        return result | {"bytes": sum(lab.counters(host).sent for host in range(2)) - before}


class Runs:
    """The runs behind the table, each of which is made once."""

    def __init__(self, hosts: Hosts, rows: StoredRows, lr: float, steps: int):
        self._hosts = hosts
        self._rows = rows
        self._common = {"lr": lr} | ({"steps": steps} if steps != STEPS else {})
        self._num_batches = BATCHES_A_STEP * steps

    def _settings(self, method: str, seed: int, pace: float) -> Row:
        return {"method": method, "seed": seed, "pace": pace, **self._common}

    def get(self, method: str, seed: int, pace: float) -> Row:
        """A run's result."""
        settings = self._settings(method, seed, pace)
        return self._rows.get(settings, functools.partial(self._hosts.run, **settings))

    def timed(self, method: str) -> list[Row]:
        """The timed runs that have finished, each with the fast host's % of the batches."""
        runs = (self._rows.find(self._settings(method, seed, TIMED_PACE)) for seed in FRESH_SEEDS)
        return [run | {"share": 100 * run["batches"] / self._num_batches} for run in runs if run]


def spread(values: list[float], form: str) -> str:
    """The median, and the range if the values differ."""
    if not values:
        return ""
    low, middle, high = (format(pick(values), form) for pick in (min, median, max))
    return middle if low == high else f"{middle} ({low} to {high})"


def cells(runs: Runs, method: str, seeds: list[int]) -> list[str]:
    """A method's row."""
    pace = BUSY_PACE if method.startswith(("ashl", "adsp")) else 0
    results = [runs.get(method, seed, pace) for seed in seeds]
    ddp = [runs.get("ddp", seed, 0)["loss"] for seed in seeds]
    above = [100 * (run["loss"] / loss - 1) for run, loss in zip(results, ddp, strict=True)]
    timed = runs.timed(method)
    return [
        method if method in ALONE else f"`{method}`",
        ", ".join(map(str, seeds)),
        f"{fmean(run['loss'] for run in results):.3f}",
        f"{fmean(above):z.1f} ({min(above):z.1f} to {max(above):z.1f})",
        f"{fmean(run['bytes'] for run in results) / 1e6:.1f}",
        spread([run["share"] for run in timed], ".0f"),
        spread([run["seconds"] for run in timed], ".1f"),
    ]


def time_methods(runs: Runs, methods: list[str]) -> None:
    """Time DDP and ASHL three times by turns, and then each other method once."""
    repeated = [method for method in methods if method.startswith(("ddp", "ashl"))]
    order = [(method, seed) for seed in FRESH_SEEDS for method in repeated]
    order += [(method, FRESH_SEEDS[0]) for method in methods if method not in UNSUITED]
    for method, seed in dict.fromkeys(order):
        seconds = runs.get(method, seed, TIMED_PACE)["seconds"]
        print(f"{method}, seed {seed}: {seconds:.1f} s", file=sys.stderr)


def print_gain(runs: Runs, method: str) -> None:
    """Compare a method's timed runs with DDP's, seed by seed."""
    if pairs := list(zip(runs.timed(method), runs.timed("ddp"), strict=False)):
        share = spread([run["share"] for run, _ in pairs], ".1f")
        gain = spread([ddp["seconds"] / run["seconds"] for run, ddp in pairs], ".2f")
        above = spread([100 * (run["loss"] / ddp["loss"] - 1) for run, ddp in pairs], "z.1f")
        print(
            f"\nIn {len(pairs)} timed runs of `{method}`, the fast host takes {share} % of the "
            f"batches. They end {gain} times sooner than DDP, and {above} % above its loss."
        )


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--methods", nargs="+", help="in place of the page's rows")
    parser.add_argument("--seeds", nargs="+", type=int, help="in place of the page's seeds")
    parser.add_argument("--steps", type=int, default=STEPS, help="fewer make a quick trial")
    parser.add_argument("--lr", type=float, default=0.02)
    parser.add_argument("--time", action="store_true", help="time each line, DDP and ASHL thrice")
    parser.add_argument("--results", type=Path, default=HERE.parent / "results/papers.jsonl")
    parser.add_argument("--host", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        return serve_runs()
    fresh = [line for line in LINES if line.startswith(CHOSEN_TWICE)]
    table = [(method, SEEDS) for method in ("ddp", *ALONE, *LINES) if method not in fresh]
    table += [(method, FRESH_SEEDS) for method in ("ddp", HALF, *fresh)]
    table += [(method, SEEDS) for method in UNSUITED]
    if options.methods:
        table = [(method, FRESH_SEEDS if method in fresh else SEEDS) for method in options.methods]
    methods = list(dict(table))
    if options.seeds:
        table = [(method, options.seeds) for method in methods]

    with Hosts() as hosts:
        runs = Runs(hosts, StoredRows(options.results), options.lr, options.steps)
        if options.time:
            time_methods(runs, methods)
        print(
            "| method | seeds | loss | % above DDP | MB | fast host's % of the batches | seconds |"
        )
        print("|---" * 7 + "|")
        for method, seeds in table:
            print(f"| {' | '.join(cells(runs, method, seeds))} |", flush=True)
    for method in methods:
        if method.startswith("ashl"):
            print_gain(runs, method)


if __name__ == "__main__":
    main()

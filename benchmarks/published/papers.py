"""Every `thinwire run` line of docs/papers.md on one ordinary AdamW script, beside one machine.

    sudo python benchmarks/published/papers.py            # losses and bytes, of three seeds
    sudo python benchmarks/published/papers.py --time     # the seconds, on an idle machine

Two hosts have links of 100 Mbit/s. They share this machine's cores, so each batch is slept to its
length, which is three times as long on the second host. Finished runs are kept in
benchmarks/results/papers.jsonl. Settings were chosen with `--seeds 0`.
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
import re
import runpy
import subprocess
import sys
import tempfile
from importlib import resources
from pathlib import Path
from statistics import fmean
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from _stored_rows import Row, StoredRows
from netns import Lab, why_not

HERE = Path(__file__).resolve().parent
ALONE = {"the fast host alone, on its half": 2, "the fast host alone, on all data": 1}
FOR_SGD = [
    "gtopk:density=0.03",
    "lags:density=0.03",
    "oktopk:density=0.03",
    "odsgd:local_momentum=0",
]
LONG_ROUNDS = "diloco:every=20:outer_lr=1:outer_momentum=0.5"
UNSUITED = [*FOR_SGD, LONG_ROUNDS]
BATCHES = 1600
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


def train(folder: str, method: str, arguments: list[str], place: dict[str, str]) -> None:
    """One rank of one run, as `python` or `thinwire run` would start it."""
    os.chdir(folder)
    with open("log", "ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    sys.argv = [str(HERE / "_papers_script.py"), *arguments]
    if method in ALONE:
        runpy.run_path(sys.argv[0], run_name="__main__")
    else:
        os.environ.update(place)
        sys.argv[:0] = ["thinwire", "run", "--method", method]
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


def cells(runs: list[Row], ddp: list[Row], timed: Row | None) -> list[str]:
    """A method's part of its row."""
    above = [100 * (run["loss"] / base["loss"] - 1) for run, base in zip(runs, ddp, strict=True)]
    return [
        f"{fmean(run['loss'] for run in runs):.3f}",
        f"{fmean(above):z.1f} ({min(above):z.1f} to {max(above):z.1f})",
        f"{fmean(run['bytes'] for run in runs) / 1e6:.1f}",
        f"{100 * timed['batches'] / BATCHES:.0f}" if timed else "",
        f"{timed['seconds']:.1f}" if timed else "",
    ]


def main() -> None:
    """See the module."""
    page = (HERE.parents[1] / "docs/papers.md").read_text(encoding="utf-8")
    lines = re.findall(r"^thinwire run .*--method (\S+) train.py$", page, re.M)
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--methods", nargs="+", default=["ddp", *ALONE, *lines, *UNSUITED])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--lr", type=float, default=0.02)
    parser.add_argument("--time", action="store_true", help="time one run of each line")
    parser.add_argument("--results", type=Path, default=HERE.parent / "results/papers.jsonl")
    parser.add_argument("--host", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        return serve_runs()
    rows = StoredRows(options.results)

    def losses(method: str) -> list[Row]:
        pace = BUSY_PACE if method.startswith(("ashl", "adsp")) else 0
        runs = [dict(method=method, seed=seed, lr=options.lr, pace=pace) for seed in options.seeds]
        return [rows.get(run, functools.partial(hosts.run, **run)) for run in runs]

    print("| method | loss | % above DDP | MB | fast host's % of the batches | seconds |")
    print("|---" * 6 + "|")
    with Hosts() as hosts:
        for method in options.methods:
            timed = dict(method=method, seed=options.seeds[0], lr=options.lr, pace=TIMED_PACE)
            if options.time and method not in UNSUITED:
                rows.get(timed, functools.partial(hosts.run, **timed))
            name = method if method in ALONE else f"`{method}`"
            row = [name, *cells(losses(method), losses("ddp"), rows.find(timed))]
            print(f"| {' | '.join(row)} |", flush=True)


if __name__ == "__main__":
    main()

"""Each published method, named without settings, on three unedited scripts beside DDP.

    python benchmarks/published/bare_names.py --cifar FOLDER

The ranks are real processes of `thinwire run` on this machine. Finished runs are kept in
benchmarks/results/bare_names.jsonl with their commit, and a command that was stopped goes on from
there. The settings were chosen on other trainings, with choosing/fitting.py. The rules were
revised after seeds 7 and 8 of the GPT, so the table has other seeds.

`make bench` leaves this script out: its runs are stored.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import gc
import importlib
import json
import multiprocessing
import os
import re
import runpy
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from pydoc_data.topics import topics
from statistics import fmean

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._stored_rows import Row, StoredRows
from thinwire.api.reproduce._example_files import write_examples
from thinwire.compress._native import kernels
from thinwire.tasks.data import CIFAR10

HERE = Path(__file__).resolve().parent
SCRIPTS = {
    "GPT": ("train.py", 2),
    "ResNet": (str(HERE / "_resnet_script.py"), 4),
    "LoRA": (str(HERE / "_lora_script.py"), 2),
}
"""Each one's file, and its ranks."""
METHODS = ["topk", "gtopk", "oktopk", "lags", "saps", "odsgd", "adsp", "ashl", "diloco"]
UNTRAINED = "untrained"
FORK = multiprocessing.get_context("fork")


@functools.cache
def prepare(script: str, cifar: Path | None) -> None:
    """Write a script's files, and import what its ranks need, since they are forked from here."""
    for module in ("torch._dynamo", "thinwire.cli.main", "thinwire.run._unedited.rank"):
        importlib.import_module(module)
    importlib.import_module("thinwire.report.html")
    kernels()
    list(write_examples(Path.cwd()))
    if script == "ResNet":
        place = CIFAR10.find(cifar)
        splits = CIFAR10.read(place, "train", 12_800), CIFAR10.read(place, "test", 3000)
        halved = [(torch.nn.functional.avg_pool2d(x / 64 - 1.9, 2), y) for x, y in splits]
        torch.save(halved, "images.pt")
    if script == "LoRA":
        text = " ".join("".join(topics.values()).split()).encode("ascii", "ignore")
        pretrain = importlib.import_module("published._lora_script").pretrain
        child = FORK.Process(target=pretrain, args=(text,))
        child.start()
        child.join()
    gc.freeze()


def run_rank(words: list[str], variables: dict[str, str]) -> None:
    """Become one rank of `thinwire run`."""
    with open("log", "ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.environ.update(variables)
    sys.argv = ["thinwire", "run", "--out", "out", *words]
    runpy.run_module("thinwire", run_name="__main__")


def train(script: str, method: str, seed: int, cifar: Path | None, commit: str) -> Row:
    """One run's held-out loss, bytes, settings and warnings."""
    prepare(script, cifar)
    file, size = SCRIPTS[script]
    words = ["--method", method, file, f"--seed={seed}"]
    if method == UNTRAINED:
        words = ["--method", "ddp", *words[2:], "--steps=20", "--lr=1e-12"]
    shutil.rmtree("out", ignore_errors=True)
    for name in ("log", "result.json"):
        Path(name).unlink(missing_ok=True)
    with socket.create_server(("127.0.0.1", 0)) as free:
        place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    place |= {"WORLD_SIZE": str(size), "LOCAL_WORLD_SIZE": str(size)}
    ranks = []
    for rank in map(str, range(size)):
        variables = place | {"RANK": rank, "LOCAL_RANK": rank}
        ranks.append(FORK.Process(target=run_rank, args=(words, variables)))
        ranks[-1].start()
    for process in ranks:
        process.join()
    output = Path("log").read_text("utf-8")
    if any(process.exitcode for process in ranks):
        sys.exit(f"{method} has failed on {script}:\n{output}")
    lines = map(json.loads, Path("out/record.jsonl").read_text("utf-8").splitlines())
    (end,) = (line for line in lines if line["kind"] == "end")
    fitted = re.search(r"runs as --method (\S+\w)", output)
    return {
        "loss": json.loads(Path("result.json").read_text("utf-8"))["loss"],
        "bytes": sum(end["sent"]) + end.get("server_sent", 0),
        "fitted": fitted[1] if fitted else method,
        "warnings": re.findall(r"SettingsWarning: (.*)", output),
        "commit": commit,
    }


def cells(own: list[Row], ddp: list[Row], untrained: list[Row]) -> list[str]:
    """A method's row, from its runs and those of DDP and of no training, seed by seed."""
    loss, exact, first = (fmean(run["loss"] for run in runs) for runs in (own, ddp, untrained))
    above = [100 * (run["loss"] / other["loss"] - 1) for run, other in zip(own, ddp, strict=True)]
    return [
        f"{loss:.3f}",
        f"{100 * (loss / exact - 1):z.1f} ({min(above):z.1f} to {max(above):z.1f})",
        f"{100 * (first - loss) / (first - exact):.0f}",
        f"{100 * sum(run['bytes'] for run in own) / sum(run['bytes'] for run in ddp):.1f}",
        "yes" if any(run["warnings"] for run in own) else "",
    ]


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--cifar", type=Path, help="the folder with CIFAR-10")
    parser.add_argument("--scripts", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    parser.add_argument("--methods", nargs="+", default=["ddp", *METHODS])
    parser.add_argument("--seeds", nargs="+", type=int, default=[9, 10])
    parser.add_argument("--results", type=Path, default=HERE.parent / "results/bare_names.jsonl")
    options = parser.parse_args()
    rows = StoredRows(options.results.resolve())
    cifar = options.cifar and options.cifar.resolve()
    describe = ["git", "describe", "--always", "--dirty", "--exclude=*", "--abbrev=8"]
    commit = subprocess.run(describe, cwd=HERE, capture_output=True, text=True).stdout.strip()
    torch.set_num_threads(1)

    def runs(script: str, method: str) -> list[Row]:
        trials = ({"script": script, "method": method, "seed": seed} for seed in options.seeds)
        run = functools.partial(train, cifar=cifar, commit=commit)
        return [rows.get(trial, functools.partial(run, **trial)) for trial in trials]

    print(
        "| script | method | loss | % above DDP | % of its improvement | % of its bytes | warning |"
    )
    print("|---" * 7 + "|", flush=True)
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        for script in options.scripts:
            for method in options.methods:
                row = cells(*(runs(script, each) for each in (method, "ddp", UNTRAINED)))
                print(f"| {script} | `{method}` | {' | '.join(row)} |", flush=True)


if __name__ == "__main__":
    main()

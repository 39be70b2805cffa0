"""Sparse ASHL beside ADSP on shaped hosts, to the loss of `thinwire reproduce ashl --data`.

    sudo python benchmarks/published/ashl_hosts.py --data CIFAR10 [--seed 3]

It is that command's cluster with slow links, run 40 times as fast, with the settings that were
tuned in simulation. One host runs `thinwire serve`, and three run `thinwire join`. The gradients
are real, but the hosts share this machine's cores, so each step is slept to its length.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import os
import secrets
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, fields, replace
from pathlib import Path

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.netns import Lab, awake, why_not
from thinwire.api.reproduce import _ashl_stages as stages
from thinwire.api.reproduce._uneven_bed import BATCH
from thinwire.methods import ADSP
from thinwire.report import read_record
from thinwire.report.record import Eval

CLUSTER, FASTER = "slow links", 40
BED, TASK = stages.BEDS[CLUSTER], "ashl_hosts:Paced"
ROWS = ("ADSP", "ASHL, sparse")
SERVER_TRANSFER = 0.3


@dataclass(frozen=True, kw_only=True)
class Paced(stages.Memorised):
    """A gradient takes as many seconds as the variable PACE says."""

    train_limit: int | None = stages.IMAGES

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        if torch.is_grad_enabled():
            until = time.monotonic() + float(os.environ.get("PACE", 0))

            def sleep(_: torch.Tensor) -> None:
                hook.remove()
                time.sleep(max(until - time.monotonic(), 0))

            hook = next(model.parameters()).register_hook(sleep)  # its gradient comes last
        return super().loss(model, x, y)


def options_of(name: str) -> list[str]:
    """The method and the training of a row, as options of `serve`."""
    setting = stages.TUNED[CLUSTER][name]
    method = stages.method_of(name, setting, BED)
    if isinstance(method, ADSP):
        method = replace(method, check=method.check / FASTER, floor=method.floor / FASTER)
    spec = [f"{each.name}={getattr(method, each.name)}" for each in fields(method)]
    train = {"batch": BATCH, "epochs": 100, "evals": 100, "lr": setting.lr}
    train["momentum"] = BED.mix.momentum
    given = [f"--set=train.{key}={value}" for key, value in train.items()]
    return ["--method", ":".join([stages.family(name).lower(), *spec]), *given]


def train(name: str, data: Path, seed: int) -> tuple[Eval, int]:
    """The first evaluation at the loss, and the bytes that all hosts have sent by then."""
    nbytes = sum(param.nbytes for param in Paced(data=data).model().parameters())
    rates = [f"{8e-3 * nbytes * FASTER / x:.0f}kbit" for x in (SERVER_TRANSFER, *BED.mix.transfers)]
    path = os.pathsep.join([str(Path(__file__).parent.resolve()), os.environ.get("PYTHONPATH", "")])
    env = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": path}
    env["THINWIRE_TOKEN"] = secrets.token_hex(16)
    with tempfile.TemporaryDirectory() as out, Lab(4, rates[0], dict(enumerate(rates))) as lab:

        def start(host: int, *words: str, pace: float = 0.0) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "thinwire", *words, "--task", TASK, f"--data={data}"]
            own = env | {"PACE": str(pace)}
            return lab.start_on(host, command, env=own, stdout=subprocess.DEVNULL)

        serve = ["serve", "--listen", lab.address(0), "--wait-for=3", "--page=off", f"--out={out}"]
        hosts = [start(0, *serve, f"--seed={seed}", *options_of(name))]
        for host, step in enumerate(BED.mix.steps, 1):
            hosts.append(start(host, "join", lab.address(0), pace=step / FASTER))
        while all(each.poll() is None for each in hosts):
            time.sleep(1)
            if any(path.stat().st_size for path in Path(out).glob("record.jsonl")):
                evals = [each for run in read_record(out).runs for each in run.evals]
                if reached := [each for each in evals if each.loss <= BED.loss]:
                    return reached[0], sum(lab.counters(host).sent for host in range(4))
    sys.exit(f"{name} has ended before it reached a loss of {BED.loss}")


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--data", type=Path, required=True, help="CIFAR-10")
    parser.add_argument("--seed", type=int, default=stages.SEEDS[0])
    options = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    print(f"| method | seconds | times {FASTER} | test accuracy | MB sent |\n" + "|---" * 5 + "|")
    with awake():
        for name in ROWS:
            last, sent = train(name, options.data.resolve(), options.seed)
            times = f"{last.time:.1f} | {FASTER * last.time:.0f}"
            print(f"| {name} | {times} | {100 * last.accuracy:.1f} % | {sent / 1e6:.1f} |")


if __name__ == "__main__":
    main()

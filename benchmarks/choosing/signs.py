"""The loss of thin rounds beside that of another version's, at equal bits, in simulation.

    python benchmarks/choosing/signs.py                          only prints the stored runs
    python benchmarks/choosing/signs.py --train transformer      about ten minutes
    python benchmarks/choosing/signs.py --train resnet --cifar CIFAR10

A transformer learns Shakespeare and a ResNet-18 learns CIFAR-10 under `continuous`, on two and four
ranks, with five seeds and no waiting. A run is stored under the version of the thinwire that Python
imports. Run the script again with another release in PYTHONPATH, and it pairs the seeds of both.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import math
import statistics
import sys
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn
from torchvision.models.resnet import BasicBlock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire
from choosing._advice_runs import job_for
from choosing._advice_workloads import Workload
from common._stored_rows import Row, StoredRows
from common._tables import markdown
from thinwire._base.thin_rounds import choose_form
from thinwire.report.record import Eval, Line
from thinwire.run.experiment import run_virtual
from thinwire.tasks.images import Cifar10
from thinwire.tasks.text import Text

RESULTS = Path(__file__).resolve().parents[1] / "results/signs.jsonl"
SEEDS = (1, 2, 3, 4, 5)
_EXCHANGE = 10
"""Steps of a full exchange. Each round then ends within a step."""


class _Scaled(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return ((x.float() - 120) / 64).contiguous(memory_format=torch.channels_last)


@dataclass(frozen=True, kw_only=True)
class ResNet18(Cifar10):
    """With so many channels in its first stage, where the usual one has 64."""

    width: int = 16

    def model(self) -> nn.Module:
        width = self.width
        layers = [_Scaled(), nn.Conv2d(3, width, 3, 2, 1, bias=False), nn.BatchNorm2d(width)]
        layers += [nn.ReLU(), nn.MaxPool2d(3, 2, 1)]
        layers += [BasicBlock(width, width), BasicBlock(width, width)]
        for _ in range(3):
            shortcut = nn.Conv2d(width, 2 * width, 1, 2, bias=False), nn.BatchNorm2d(2 * width)
            layers.append(BasicBlock(width, 2 * width, 2, nn.Sequential(*shortcut)))
            width *= 2
            layers.append(BasicBlock(width, width))
        return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, 10))


@functools.cache
def _task(model: str, cifar: Path | None) -> Text | ResNet18:
    if model == "transformer":
        return Text(width=128)
    return ResNet18(data=cifar, train_limit=25_600, test_limit=4000)


def _fix_rounds(bits: float) -> None:
    """Give all rounds so many bits for each weight, and let no step wait for a fuller one."""
    limits = {"headers": 0.0, "min_steps": 1, "max_steps": 10_000, "most": bits}
    form = choose_form(step=1.0, latency=0.0, bit_time=0.5 / bits, **limits)
    for name, module in list(sys.modules.items()):  # releases differ in where these lie
        if name.startswith("thinwire.methods.") and name.endswith("._gap"):
            vars(module)["_LIMIT"] = math.inf
        if name.startswith("thinwire.methods.") and name.endswith("._steering"):
            vars(module)["choose_form"] = lambda **_: form


def train(settings: Row, cifar: Path | None) -> Row:
    """The final held-out loss, the simulated seconds, and the bytes that the ranks have sent."""
    task, ranks = _task(settings["model"], cifar), settings["ranks"]
    if settings["model"] == "transformer":
        work = Workload(task, ranks, 16 // ranks, 400, "adamw", 0.001, 0.1)
        method = f"continuous:pace=equal:lr_scale={ranks**0.5}"
    else:
        work = Workload(task, ranks, 64 // ranks, 400, "sgd", 0.02, 5e-4)
        method = "continuous:pace=equal"
    lines: list[Line] = []
    _fix_rounds(settings["bits"])
    job = job_for(work, method, _EXCHANGE, settings["seed"])
    end = run_virtual(job, task, lines.append)
    loss = [line.loss for line in lines if isinstance(line, Eval)][-1]
    return {"loss": round(loss, 5), "seconds": round(end.time, 2), "sent": sum(end.sent)}


def table(rows: StoredRows) -> str:
    """The newest version beside the one before it, where both have run."""
    runs = {tuple(row["settings"].values()): row["result"] for row in rows.rows()}
    versions = sorted({key[-1] for key in runs}, key=lambda x: [*map(int, x.split("."))])[-2:]
    cells = []
    for setting in sorted({key[:3] for key in runs}):
        pairs = [[runs.get((*setting, seed, version)) for version in versions] for seed in SEEDS]
        pairs = [pair for pair in pairs if len(pair) == 2 and all(pair)]
        if len(pairs) < 2:
            continue
        row = dict(zip(("model", "ranks", "bits for each weight"), setting, strict=True))
        row["pairs"] = len(pairs)
        for index, version in enumerate(versions):
            losses = [pair[index]["loss"] for pair in pairs]
            row[version] = f"{statistics.mean(losses):.3f} ± {statistics.stdev(losses):.3f}"
        above = [100 * (new["loss"] / old["loss"] - 1) for old, new in pairs]
        error = statistics.stdev(above) / len(above) ** 0.5
        row["difference, %"] = f"{statistics.mean(above):+.2f} ± {error:.2f}"
        row["bytes"] = f"{statistics.mean(new['sent'] / old['sent'] for old, new in pairs):.2f} ×"
        cells.append({name: str(value) for name, value in row.items()})
    return markdown(cells) if cells else "No seeds are stored for two versions."


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--train", nargs="*", default=[], choices=["transformer", "resnet"])
    parser.add_argument("--cifar", type=Path, help="your copy of CIFAR-10")
    parser.add_argument("--bits", type=float, nargs="*", default=[0.05], help="of each weight")
    parser.add_argument("--ranks", type=int, nargs="*", default=[2, 4])
    parser.add_argument("--seeds", type=int, nargs="*", default=SEEDS)
    parser.add_argument("--out", type=Path, default=RESULTS, help="keeps the runs")
    options = parser.parse_args()
    torch.set_num_threads(1)
    rows = StoredRows(options.out)
    grid = options.seeds, options.train, options.ranks, options.bits
    for seed, model, ranks, bits in itertools.product(*grid):
        settings = {"model": model, "ranks": ranks, "bits": bits, "seed": seed}
        settings["version"] = thinwire.__version__
        result = rows.get(settings, functools.partial(train, settings, options.cifar))
        print(*settings.values(), result, file=sys.stderr)
    print(table(rows))


if __name__ == "__main__":
    main()

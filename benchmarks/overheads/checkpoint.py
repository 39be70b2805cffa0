"""What saving costs a training that goes on meanwhile, and what a kill leaves of it.

    python benchmarks/overheads/checkpoint.py [--saves 12] [--kills 50] [--folder DIR] [--small]

1. Two ranks train a model of DistilBERT's shape, 66 million parameters, by `topk`, whose error
   memories are as large again, and save now and then. What a save adds is the time that it blocks
   and what the steps take longer until all files are there, against the steps before and after it.
   Printed is that as a share of 100 steps, median and range (target: at most 5 %).
2. A training that saves without a pause is killed at random moments. After each kill, what the
   folder holds must load and be of one step, no older than what was there before (target: always).

`--small` is a try of a minute, whose ratio says nothing.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import itertools
import random
import shutil
import statistics
import tempfile
import time
from pathlib import Path

import torch
from torch import nn

import thinwire as tw
from thinwire._base.forks import fork_context
from thinwire.checkpoints import Store
from thinwire.testing.processes import run_processes

WORDS = 30_522
AROUND = 8
"""Undisturbed steps before and after each save."""

LEAST = 2
"""Steps that belong to a save in any case."""

LONGEST = 1.5
"""Seconds of a training before it is killed, at most; it saves several times a second."""


class Encoder(nn.Module):
    """Of DistilBERT's shape, or of a small one's; classifies texts."""

    def __init__(self, small: bool):
        super().__init__()
        width, layers = (64, 2) if small else (768, 6)
        self.words = nn.Embedding(WORDS, width)
        layer = nn.TransformerEncoderLayer(width, 12 if not small else 4, 4 * width, 0.1)
        self.layers = nn.TransformerEncoder(layer, layers, enable_nested_tensor=False)
        self.out = nn.Linear(width, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.out(self.layers(self.words(x)).mean(0))


def rounds(
    rank: int, size: int, folder: str, saves: int, small: bool
) -> tuple[list[float], list[tuple[float, float, float]]]:
    """Seconds of each undisturbed step; for each save: seconds that it added to the steps during
    it, that it blocked, and until all ranks' files were there."""
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    model = Encoder(small)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    tw.distribute(model, optimizer, method="topk:paper", density=0.001)

    def steps(count: int) -> list[float]:
        times = []
        for _ in range(count):
            began = time.perf_counter()
            optimizer.zero_grad()
            x = torch.randint(WORDS, (32, 2))
            nn.functional.cross_entropy(model(x), x[0] % 2).backward()
            optimizer.step()
            times.append(time.perf_counter() - began)
        return times

    steps(AROUND)  # the first ones compile
    quiet, found = [steps(AROUND)], []
    for _ in range(saves):
        began = time.perf_counter()
        assert tw.save(folder), "no checkpoint was begun"
        blocked = time.perf_counter() - began
        during = steps(LEAST)
        while tw.total(busy=any(Path(folder).glob("*/*.partial")))["busy"]:
            during += steps(1)
        written = time.perf_counter() - began
        during += steps(2)  # memory is given back
        quiet.append(steps(AROUND))
        usual = statistics.fmean(quiet[-2] + quiet[-1])
        found.append((blocked + sum(during) - len(during) * usual, blocked, written))
    tw.finish()
    return list(itertools.chain(*quiet)), found


def show_cost(folder: Path, saves: int, small: bool) -> None:
    """Part 1."""
    env = {"OMP_NUM_THREADS": "1"}
    found = run_processes(rounds, 2, str(folder), saves, small, env=env, deadline=7200)
    for each in found:
        if isinstance(each, BaseException):
            raise each
    quiet, costs = found[0]
    nbytes = sum(file.stat().st_size for file in next(folder.iterdir()).iterdir())
    whole = 100 * statistics.fmean(quiet)
    added, blocked, written = zip(*costs, strict=True)
    shares = [each / whole for each in added]
    print(f"100 steps take {whole:.1f} s; a checkpoint has {nbytes / 1e6:.0f} MB")
    print(f"one save adds {statistics.median(shares):.1%} to them "
          f"({min(shares):.1%} to {max(shares):.1%}, {saves} saves)")  # fmt: skip
    print(f"save blocks for {statistics.median(blocked):.2f} s, the files are there after "
          f"{statistics.median(written):.1f} s")  # fmt: skip


def saving(folder: str, size: int) -> None:
    """A training whose every parameter is the number of steps done, until it is killed."""
    torch.set_num_threads(1)
    model = nn.Linear(size, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    tw.distribute(model, optimizer, method="topk:paper", density=1.0)
    tw.load(folder)
    while True:
        optimizer.zero_grad()
        model.weight.grad = torch.full_like(model.weight, -1.0)
        optimizer.step()
        tw.save(folder, steps_done=tw.stats().steps)


def show_kills(folder: Path, kills: int) -> None:
    """Part 2."""
    draw, context = random.Random(0), fork_context()
    valid, middle, last = 0, 0, 0
    for _ in range(kills):
        child = context.Process(target=saving, args=(str(folder), 4_000_000))
        child.start()
        before = set(folder.glob("*"))
        while child.is_alive() and not set(folder.glob("*/*")) - before:
            time.sleep(0.01)
        time.sleep(draw.uniform(0, LONGEST))
        child.kill()
        child.join()
        middle += any(folder.glob("*/*.partial"))
        found = Store(folder).load()
        if found is None:  # the very first was killed in its first write
            valid += last == 0
            continue
        weight = found.alike["pairs"][0]["trained"]["params"]["weight"]
        alike = {
            found.steps,
            int(weight.min()),
            int(weight.max()),
            found.own["values"]["steps_done"],
        }
        valid += len(alike) == 1 and found.steps >= last
        last = found.steps
    print(f"{valid} of {kills} kills left a valid checkpoint; {middle} came while one was written; "
          f"{last} steps were kept in all")  # fmt: skip


def main() -> None:
    """Both parts."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--saves", type=int, default=12)
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--folder", type=Path, help="on the disk to try; default: a temporary one")
    parser.add_argument("--small", action="store_true")
    given = parser.parse_args()
    if given.small:
        given.saves = 2
    base = Path(tempfile.mkdtemp(prefix="checkpoints-", dir=given.folder))
    try:
        show_cost(base / "cost", given.saves, given.small)
        show_kills(base / "kills", given.kills)
    finally:
        shutil.rmtree(base, ignore_errors=True)


if __name__ == "__main__":
    main()

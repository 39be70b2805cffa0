"""Coded layers, each figure beside what it is compared with.

    python benchmarks/published/coded.py [kernels] [wire] [death]   # by default all: two minutes
    python benchmarks/published/coded.py accuracy [--task fashion-mnist --epochs 2]

Ratios are the median and the range over rounds, in which the compared things take turns. `wire`
needs what netns.py needs. The exit code is 1 if a target is missed.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import timeit
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import mean, median

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from common.netns import Lab, why_not
from thinwire._base.allocator import keep_freed_memory
from thinwire.api.reproduce._sazd_bed import accuracy
from thinwire.coded import CodedLinear, Master, NotEnoughAnswersError, make_code, serve_coded
from thinwire.tasks import load_task
from thinwire.testing.processes import run_processes
from thinwire.wire import Packet
from thinwire.wire.sockets import connect

TRIALS = {
    "DEU": ("workers", 2, 0.0, 60),
    "N": ("master", 2, 0.0, 60),
    "wait-for-all": ("workers", 0, 0.0, 60),
    "DEU, stragglers": ("workers", 2, 0.1, 150),
    "wait-for-all, stragglers": ("workers", 0, 0.1, 150),
}
"""Who updates, s, the probability of a pause of 30 ms, and steps."""


def row(name: str, values: Sequence[float], at_most: float | None = None) -> bool:
    """Print a figure; returns whether its median meets the target."""
    met = at_most is None or median(values) <= at_most
    target = "" if at_most is None else f"at most {at_most:g}: {'met' if met else 'MISSED'}"
    print(f"| {name} | {spread(values)} | {target} |", flush=True)
    return met


def ratios(ours: Callable[[], object], peer: Callable[[], object], rounds: int) -> list[float]:
    """Of the median times of two functions."""

    def seconds(function: Callable[[], object]) -> float:
        return median(timeit.repeat(function, number=1, repeat=25))

    return [seconds(ours) / seconds(peer) for _ in range(rounds)]


def kernels(args: argparse.Namespace) -> Iterator[bool]:
    """m = 4096, B = 64, k = 8, s = 2, with two plain blocks lost."""
    keep_freed_memory()  # as in a run; else page faults would be most of both times
    weight, product = torch.randn(4096, 4096), torch.randn(4096, 64)
    for name in ("sazd", "circular"):
        code = make_code(name, rows=4096, k=8, s=2)
        parts = [part.clone() for part in code.encode(product)]
        answers = {i: part for i, part in enumerate(parts) if i not in (2, 3)}
        assert torch.allclose(code.decode(answers), product, atol=1e-3)
        found = ratios(partial(code.decode, answers), partial(torch.cat, parts[:8]), args.rounds)
        yield row(f"{name}: decode / copy of the k blocks", found, 3 if name == "sazd" else None)
        found = ratios(partial(code.encode, weight), weight.clone, args.rounds)
        yield row(f"{name}: encode / copy of the weights", found, 2)


def wire(args: argparse.Namespace) -> Iterator[bool]:
    """A layer of 512 × 512, B = 32, k = 4, on seven processes behind shaped links."""
    if reason := why_not():
        print(f"| wire: skipped, {reason} | | |")
        return
    trials = [(*trial, seed) for seed in range(args.rounds) for trial in TRIALS.values()]
    command = (
        sys.executable,
        str(Path(__file__).with_name("_coded_host.py")),
        json.dumps(trials),
    )
    with Lab(7, args.rate) as lab:
        master = lab.start(command, stdout=subprocess.PIPE)[0]
        lines = master.communicate(timeout=120 * args.rounds)[0].splitlines()
    assert len(lines) == len(trials), "a trial has failed"
    found = {name: [*map(json.loads, lines[i :: len(TRIALS)])] for i, name in enumerate(TRIALS)}

    def over(a: str, b: str, key: str = "seconds") -> list[float]:
        return [x[key] / y[key] for x, y in zip(found[a], found[b], strict=True)]

    for name, runs in found.items():
        yield row(f"{name}: ms a step", [1e3 * run["seconds"] for run in runs])
    for name in ("DEU", "N"):
        off = [100 * abs(run["sent"] - 1) for run in found[name]]
        yield row(f"{name}: bytes sent, % off the formula", off, 2)
        back = [100 * run["received"] for run in found[name]]  # fewer where products are skipped
        yield row(f"{name}: bytes received, % of the formula", back, 102)
    differences = [abs(ratio - 1) for ratio in over("DEU", "N", "loss")]
    yield row("DEU and N: relative difference of the last loss", differences, 1e-5)
    yield row("DEU / N", over("DEU", "N"), 0.5)
    yield row("DEU / wait-for-all, no stragglers", over("DEU", "wait-for-all"))
    slow = over("DEU, stragglers", "wait-for-all, stragglers")
    yield row("DEU / wait-for-all, stragglers", slow, 0.65)


def until_error(rank: int, size: int, number: int) -> float | None:
    """Seconds from a signal to three of six workers until the error, with a timeout of 1 s."""
    with connect(losses="elastic") as comm:
        if rank:
            comm.post(0, Packet((torch.tensor([os.getpid()]),)), "pid")
            return serve_coded(comm)
        packets = [comm.wait(src, "pid").packet for src in (1, 2, 3)]
        pids = [int(packet.buffers[0]) for packet in packets if packet is not None]
        with Master(comm, timeout=1.0, announce=lambda line: None) as master:
            layer = CodedLinear(master, 512, 512, k=4, s=2)
            began = comm.now()
            for pid in pids:
                os.kill(pid, number)
            try:
                while True:
                    layer(torch.ones(32, 512))
            except NotEnoughAnswersError:
                for pid in pids if number == signal.SIGSTOP else ():
                    os.kill(pid, signal.SIGCONT)
                return comm.now() - began


def death(args: argparse.Namespace) -> Iterator[bool]:
    """How soon the loss of s + 1 workers is reported."""
    for name, number in (("killed", signal.SIGKILL), ("frozen", signal.SIGSTOP)):
        found = [run_processes(until_error, 7, number)[0] for _ in range(args.rounds)]
        yield row(f"s + 1 {name}: seconds to the error, timeout 1 s", found, 2)


def accuracies(args: argparse.Namespace) -> Iterator[bool]:
    """Three seeds of an MLP whose 256 × 256 layer loses two answers in every product."""
    task = load_task(args.task, args.data)

    def percents(code: str | None, k: int) -> list[float]:
        return [100 * accuracy(code, 256, k, 2, args.epochs, task=task, seed=i) for i in range(3)]

    plain = percents(None, 1)
    yield row(f"{args.task} without a code, mean {mean(plain):.2f} %", plain)
    for code in ("circular", "sazd", "polynomial"):
        for k in (8, 32):
            found = percents(code, k)
            off = [abs(a - b) for a, b in zip(found, plain, strict=True)]
            name = f"{code}, k = {k}, mean {mean(found):.2f} %, {found.count(0)} diverged"
            yield row(f"{name}: points off", off, None if code == "polynomial" else 0.6)


PARTS = {"kernels": kernels, "wire": wire, "death": death, "accuracy": accuracies}


def main() -> int:
    """Print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("parts", nargs="*", default=list(PARTS)[:3], help=", ".join(PARTS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--rate", default="1gbit", help="of every link, as tc writes it")
    parser.add_argument("--task", default="digits")
    parser.add_argument("--data", help="where the task's files are")
    parser.add_argument("--epochs", type=int, default=8)
    args = parser.parse_args()
    if not set(args.parts) <= set(PARTS):
        parser.error(f"valid parts: {', '.join(PARTS)}")
    torch.set_num_threads(1)
    print("| figure | median (range) | target |\n|---|---|---|")
    met = [each for part in args.parts for each in PARTS[part](args)]
    return 0 if all(met) else 1


if __name__ == "__main__":
    sys.exit(main())

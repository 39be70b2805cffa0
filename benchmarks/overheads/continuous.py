"""The processor time and the memory of `continuous` at real model sizes.

    python benchmarks/overheads/continuous.py [--millions 25 124] [--ranks 2] [--device cuda]

The ranks share this machine, with one thread each. Each step changes every weight, and then sleeps
in the place of its computation. The same steps without any averaging are the baseline. Times are
processor seconds for each round, and memory is the growth of the peak, in bytes for each weight.
With `--device cuda`, which the stand-in of tests/cuda_standin can run, only the memory counts.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import resource
import socket
import sys
import time
import warnings
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire as tw
from common._tables import markdown
from thinwire.loop.interface import running
from thinwire.methods._stream import rounds_of

WARM_UP, STEPS = 8, 16
SLEEP = 0.004
"""Seconds of a step for each million weights."""

BASELINE = {"method": "localsgd", "every": 1000}
CONTINUOUS = {"method": "continuous", "pace": "equal"}


class Used(NamedTuple):
    """By one rank: processor seconds in the timed steps, and peaks in bytes."""

    script: float
    process: float
    rounds: int
    host: int
    device: int


def train(rank: int, method: dict[str, object], millions: int, device: str) -> Used:
    os.environ["RANK"] = os.environ["LOCAL_RANK"] = str(rank)
    warnings.simplefilter("ignore")  # the baseline's ranks train apart
    torch.manual_seed(0)
    model = nn.ParameterList(torch.randn(10**6, device=device) for _ in range(millions))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    gradient = torch.randn(10**6, generator=torch.Generator().manual_seed(rank)).to(device)
    tw.distribute(model, optimizer, progress=False, **method)
    if device == "cuda":  # laying the weights out as one vector has held them twice
        torch.cuda.reset_peak_memory_stats()
    marks = []
    for step in range(WARM_UP + STEPS + 1):
        if step in (WARM_UP, WARM_UP + STEPS):
            marks.append((time.thread_time(), time.process_time(), rounds_of(running[0].worker)))
        optimizer.zero_grad()
        for weights in model:
            weights.backward(gradient)
        time.sleep(SLEEP * millions)
        optimizer.step()
    host = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    on_device = torch.cuda.max_memory_allocated() if device == "cuda" else 0
    tw.finish()
    script, process, rounds = (last - first for first, last in zip(*marks, strict=True))
    return Used(script, process, rounds, host, on_device)


def measure(method: dict[str, object], millions: int, options: argparse.Namespace) -> Used:
    """Rank 0's figures, from new processes."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        os.environ["MASTER_PORT"] = str(free.getsockname()[1])
    with ProcessPoolExecutor(options.ranks, multiprocessing.get_context("spawn")) as pool:
        arguments = method, millions, options.device
        ranks = [pool.submit(train, rank, *arguments) for rank in range(options.ranks)]
        return [rank.result() for rank in ranks][0]  # noqa: RUF015 - any rank's error is raised


def row_of(millions: int, options: argparse.Namespace) -> dict[str, str]:
    plain, own = (measure(method, millions, options) for method in (BASELINE, CONTINUOUS))
    in_script = (own.script - plain.script) / own.rounds
    beside = (own.process - plain.process) / own.rounds - in_script
    row = {"weights": f"{millions} million", "steps a round": f"{STEPS / own.rounds:.1f}"}
    if options.device == "cuda":
        return row | {"GPU's bytes": f"{(own.device - plain.device) / millions / 1e6:.1f}"}
    return row | {
        "in the script's thread, ms": f"{1000 * in_script:.0f}",
        "beside it, ms": f"{1000 * beside:.0f}",
        "bytes": f"{(own.host - plain.host) / millions / 1e6:.1f}",
    }


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--millions", type=int, nargs="+", default=[25, 124], help="of weights")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    options = parser.parse_args()
    os.environ.update(MASTER_ADDR="127.0.0.1", WORLD_SIZE=str(options.ranks), OMP_NUM_THREADS="1")
    print(markdown([row_of(millions, options) for millions in options.millions]))


if __name__ == "__main__":
    main()

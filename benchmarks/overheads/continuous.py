"""The processor time and the memory of `continuous` at real model sizes.

    python benchmarks/overheads/continuous.py [--millions 25 124] [--ranks 2] [--device cuda]

Each size has a row for dense rounds, and rows for signs that are as thin as a slow link would make
them. The ranks share this machine, with one thread each. Each step changes every weight, and then
sleeps in the place of its computation. The same steps without any averaging are the baseline. Times
are processor seconds for a round, and memory is the growth of the peak, in bytes for each weight.
With `--device cuda`, which the stand-in of tests/cuda_standin can run, only the memory counts.
The traffic is what a GPU's operations would read and write in a round, counted without a GPU.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import math
import multiprocessing
import os
import resource
import socket
import sys
import time
import warnings
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire as tw
from common._tables import markdown
from thinwire._base.thin_rounds import bits_of
from thinwire.compress import few_bits
from thinwire.compress._signs import largest_signs
from thinwire.compress.few_bits import to_e3m0
from thinwire.loop.interface import running
from thinwire.methods import _fragments, _steering
from thinwire.methods._coded_sums import Codes
from thinwire.methods._stream import rounds_of

WARM_UP, STEPS = 8, 16
SLEEP = 0.004
"""Seconds of a step for each million weights."""

BASELINE = {"method": "localsgd", "every": 1000}
CONTINUOUS = {"method": "continuous", "pace": "equal", "max_steps": 1000}
FORMS = {"4 bits": 0.0, "signs of 10 %": 0.1, "signs of 1 %": 0.01}


class Used(NamedTuple):
    """By one rank: processor seconds in the timed steps, and peaks in bytes."""

    script: float
    process: float
    rounds: int
    host: int
    device: int


def train(rank: int, method: dict[str, object], millions: int, device: str, density: float) -> Used:
    _steering.SIGNS_BELOW = math.inf if density else 0.0
    _steering.MOST_SIGN_BITS = bits_of(density or 0.4)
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


def measure(
    method: dict[str, object], millions: int, density: float, options: argparse.Namespace
) -> Used:
    """Rank 0's figures, from new processes."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        os.environ["MASTER_PORT"] = str(free.getsockname()[1])
    with ProcessPoolExecutor(options.ranks, multiprocessing.get_context("spawn")) as pool:
        arguments = method, millions, options.device, density
        ranks = [pool.submit(train, rank, *arguments) for rank in range(options.ranks)]
        return [rank.result() for rank in ranks][0]  # noqa: RUF015 - any rank's error is raised


class _Traffic(TorchDispatchMode):
    """Counts each tensor that an operation reads or writes once. Views and empty ones are free."""

    def __init__(self) -> None:
        super().__init__()
        self.nbytes = 0

    def __torch_dispatch__(self, op: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = op(*args, **kwargs or {})
        name = op.overloadpacket.__name__
        sizes = [x.nbytes for x in tree_leaves([args, result]) if isinstance(x, torch.Tensor)]
        if name == "index_add_" or (name == "index" and sizes[0] > sizes[-1]):
            # Each entry takes a sector of 32 bytes, and is written back by an addition.
            entries = args[2].numel() if name == "index_add_" else result.numel()
            self.nbytes += entries * (8 + 32 * (1 + (name == "index_add_")))
        elif name == "topk":  # it counts the digits in four passes, and collects in a fifth
            self.nbytes += 5 * sizes[0] + sum(sizes[1:])
        elif name.startswith("zeros"):
            self.nbytes += sizes[-1]
        elif not (op.is_view or "empty" in name):
            self.nbytes += sum(sizes)
        return result


def traffic_of(density: float) -> float:
    """Bytes for each weight in a round of two ranks, by the code that a GPU would run."""
    numel = 1 << 20
    x = torch.randn(numel)
    own = largest_signs(x, density) if density else Codes(*to_e3m0(x))
    total = (_fragments._SparseSum if density else _fragments._DenseSum)([own, own], own)
    with (
        mock.patch.object(_fragments, "on_accelerator", return_value=True),
        mock.patch.object(_fragments, "copied_to", lambda x, _: x),
        mock.patch.object(few_bits, "_e3m0_kernels", return_value=None),
    ):
        fragment = _fragments.Fragment(torch.zeros(numel), slice(0, numel))
        with _Traffic() as traffic:
            fragment.offer(x, 1, 0.5, (1, 1), density)
            fragment._receive(total, None, 1)
            fragment.merge(x, [fragment.part])
    return traffic.nbytes / numel


def row_of(millions: int, form: str, plain: Used, options: argparse.Namespace) -> dict[str, str]:
    own = measure(CONTINUOUS, millions, FORMS[form], options)
    in_script = (own.script - plain.script) / own.rounds
    beside = (own.process - plain.process) / own.rounds - in_script
    row = {"weights": f"{millions} million", "form": form}
    row["steps a round"] = f"{STEPS / own.rounds:.1f}"
    if options.device == "cuda":
        return row | {"GPU's bytes": f"{(own.device - plain.device) / millions / 1e6:.1f}"}
    return row | {
        "in the script's thread, ms": f"{1000 * in_script:.0f}",
        "beside it, ms": f"{1000 * beside:.0f}",
        "bytes": f"{(own.host - plain.host) / millions / 1e6:.1f}",
        "GPU's traffic": f"{traffic_of(FORMS[form]):.0f}",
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
    rows = []
    for millions in options.millions:
        plain = measure(BASELINE, millions, 0.0, options)
        rows += [row_of(millions, form, plain, options) for form in FORMS]
    print(markdown(rows))


if __name__ == "__main__":
    main()

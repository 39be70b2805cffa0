"""The processor time and the memory of `continuous` at real model sizes.

    python benchmarks/overheads/continuous.py [--millions 25 124] [--ranks 2] [--device cuda]

The first table has one rank's whole arithmetic in a round, in this process and without a wire. Its
times are the medians of processor time, in nanoseconds for each weight. `--millions` without a size
prints only this table.

The second table trains. Each size has a row for dense rounds, and rows for signs that are as thin
as a slow link would make them. The ranks share this machine, with one thread each. Each step
changes every weight, and then sleeps in the place of its computation. The same steps without any
averaging are the baseline. Times are processor seconds for a round, and memory is the growth of the
peak, in bytes for each weight. With `--device cuda`, which the stand-in of tests/cuda_standin can
run, only the memory counts. The traffic is what a GPU's operations would read and write in a round,
counted without a GPU.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import resource
import socket
import statistics
import sys
import time
import warnings
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire as tw
from common._tables import markdown
from thinwire._base.scattered import Scattered
from thinwire._base.thin_rounds import bits_of
from thinwire.compress import changes, few_bits
from thinwire.loop.interface import running
from thinwire.methods.continuous import _steering
from thinwire.methods.continuous._coded_changes import Changes, code, merge, prepare_changes, scaled
from thinwire.methods.continuous._coded_sums import _sum_between

WARM_UP, STEPS = 8, 16
SLEEP = 0.004
"""Seconds of a step for each million weights."""

BASELINE = {"method": "localsgd", "every": 1000}
CONTINUOUS = {"method": "continuous", "pace": "equal", "max_steps": 1000}
FORMS = {"4 bits": 0.0, "signs of 2 %": 0.02, "signs of 14 %": 0.14, "signs of 40 %": 0.4}

FRAGMENTS = 4
MODELS = [(1 << 24, torch.float32), (1 << 24, torch.bfloat16), (1 << 16, torch.float32)]
"""The weights of the first table, and their type."""


class Used(NamedTuple):
    """By one rank: processor seconds in the timed steps, and peaks in bytes."""

    script: float
    process: float
    rounds: int
    host: int
    device: int


def round_times(numel: int, dtype: torch.dtype, density: float, ranks: int) -> tuple[float, float]:
    """Nanoseconds for each weight: of rank 0's round, and of an `add_` in float32. The other ranks
    send back what they get, so a round has all its work and no wait."""
    comm: Any = SimpleNamespace(rank=0, size=ranks, spend=lambda work: None)
    noise = torch.randn(numel + 1024, generator=torch.Generator().manual_seed(0))
    weights, common = torch.zeros(numel, dtype=dtype), torch.zeros(numel)
    vectors = (weights, common, noise[:numel].to(dtype))
    fragments = list(zip(*(vector.chunk(FRAGMENTS) for vector in vectors), strict=True))
    form = Changes([numel // FRAGMENTS] * FRAGMENTS, {}, density, "cpu")
    rounds, adds = [], []
    for step in range(5 if numel > 10**6 else 100):
        began = time.thread_time()
        common.add_(noise[step : step + numel])  # a new difference, as a step would make one
        added = time.thread_time()
        own = [code(comm, x, theta, [], density) for x, theta, _ in fragments]
        sent: Any = [scaled(coded.on_host(comm), 1 / ranks) for coded in own]
        terms = _sum_between(comm, form, sent, lambda _, parts, tag: dict(enumerate(parts)))
        for (x, theta, grad), coded, *sums in zip(fragments, own, *terms, strict=True):
            merge(comm, theta, [*filter(None, sums)], x, coded, Scattered.of(grad))
        rounds.append(time.thread_time() - added)
        adds.append(added - began)
    return statistics.median(rounds) / numel * 1e9, statistics.median(adds) / numel * 1e9


def arithmetic_row(numel: int, dtype: torch.dtype, ranks: int) -> dict[str, str]:
    times = {form: round_times(numel, dtype, density, ranks) for form, density in FORMS.items()}
    row = {"weights": f"{numel:,}", "type": str(dtype).removeprefix("torch."), "ranks": str(ranks)}
    row |= {form: f"{whole:.2f}" for form, (whole, _) in times.items()}
    return row | {"`add_`": f"{statistics.median(add for _, add in times.values()):.2f}"}


def train(rank: int, method: dict[str, object], millions: int, device: str, density: float) -> Used:
    form = _steering.RoundForm(bits_of(density), density) if density else _steering.RoundForm()
    _steering.choose_form = lambda **_: form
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
            stream: Any = running[0].worker.under_way.get("stream")
            rounds = 0 if stream is None else stream._rounds.num_begun
            marks.append((time.thread_time(), time.process_time(), rounds))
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
        if name == "topk":  # it counts the digits in four passes, and collects in a fifth
            self.nbytes += 5 * sizes[0] + sum(sizes[1:])
        elif "zeros" in name:
            self.nbytes += sizes[-1]
        elif not (op.is_view or "empty" in name):
            self.nbytes += sum(sizes)
        return result


def traffic_of(density: float) -> float:
    """Bytes for each weight in a round of two ranks, by the code that a GPU would run."""
    numel = 1 << 20
    # Signs take a GPU's branches on any other device than the CPU. Meta would skip the 4 bits.
    x, theta = torch.randn(2, numel, device="meta" if density else "cpu")
    with (
        mock.patch.object(changes, "change_kernels", return_value=None),
        mock.patch.object(few_bits, "_e3m0_kernels", return_value=None),
        _Traffic() as traffic,
    ):
        own = changes.code_difference(x, theta, [], density)
        changes.add_changes(theta, [own, own], x, own)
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
    """Print the tables."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--millions", type=int, nargs="*", default=[25, 124], help="of weights")
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    options = parser.parse_args()
    os.environ.update(MASTER_ADDR="127.0.0.1", WORLD_SIZE=str(options.ranks), OMP_NUM_THREADS="1")
    torch.set_num_threads(1)
    prepare_changes(torch.zeros(1), least=0)
    print(markdown([arithmetic_row(*model, ranks) for model in MODELS for ranks in (2, 4)]))
    rows = []
    for millions in options.millions:
        plain = measure(BASELINE, millions, 0.0, options)
        rows += [row_of(millions, form, plain, options) for form in FORMS]
    if rows:
        print(f"\n{markdown(rows)}")


if __name__ == "__main__":
    main()

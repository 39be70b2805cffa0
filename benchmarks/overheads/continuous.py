"""The processor time and the memory of `continuous` at real model sizes.

    python benchmarks/overheads/continuous.py [--millions 25 124] [--ranks 2] [--device cuda]

The first table has one rank's whole arithmetic in a round, in this process and without a wire. Its
times are the medians of processor time, in nanoseconds for each weight.

The second table has a round of 124 million weights by the code that a GPU runs. Its operators and
their bytes are counted without a GPU, and the host's part is timed. With `--device cuda`, the
GPU's part is timed too. `--millions` without a size prints only these two tables.

The third table trains. Each size has a row for dense rounds, and rows for signs that are as thin
as a slow link would make them. The ranks share this machine, with one thread each. Each step
changes every weight, and then sleeps in the place of its computation. The same steps without any
averaging are the baseline. Times are processor seconds for a round, and memory is the growth of the
peak, in bytes for each weight. With `--device cuda`, which the stand-in of tests/cuda_standin can
run, only the memory counts.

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

import numpy as np
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire as tw
from common._tables import markdown
from thinwire._base.scattered import Scattered
from thinwire._base.thin_rounds import bits_of, height_for
from thinwire.compress import changes, few_bits
from thinwire.loop.interface import running
from thinwire.methods._coded_sums import sum_between
from thinwire.methods.continuous import _steering
from thinwire.methods.continuous._coded_changes import (
    Changes,
    Rests,
    code,
    is_finite,
    merge,
    prepare_changes,
    scaled,
)
from thinwire.methods.continuous._common_model import parts_of

WARM_UP, STEPS = 8, 16
SLEEP = 0.004
"""Seconds of a step for each million weights."""

BASELINE = {"method": "localsgd", "every": 1000}
CONTINUOUS = {"method": "continuous", "pace": "equal", "max_steps": 1000}
FORMS = {"4 bits": 0} | {f"signs, {bits} bits": height_for(bits) for bits in (0.05, 0.5, 1.1)}
GPT2 = 124_000_000

MODELS = [(1 << 24, torch.float32), (1 << 24, torch.bfloat16), (1 << 16, torch.float32)]
"""The weights of the first table, and their type."""


class Used(NamedTuple):
    """By one rank: processor seconds in the timed steps, and peaks in bytes."""

    script: float
    process: float
    rounds: int
    host: int
    device: int


def round_times(numel: int, dtype: torch.dtype, height: int, ranks: int) -> tuple[float, float]:
    """Nanoseconds for each weight: of rank 0's round, and of an `add_` in float32. The other ranks
    send back what they get, so a round has all its work and no wait."""
    comm: Any = SimpleNamespace(rank=0, size=ranks, spend=lambda work: None)
    noise = torch.randn(numel + 1024, generator=torch.Generator().manual_seed(0))
    weights, common = torch.zeros(numel, dtype=dtype), torch.zeros(numel)
    vectors = (weights, common, noise[:numel].to(dtype))
    fragments = [[vector[part] for vector in vectors] for part in parts_of(numel, 4)]
    form = Changes([len(x) for x, _, _ in fragments], Rests(weights.device), height)
    rounds, adds = [], []
    for step in range(5 if numel > 10**6 else 100):
        began = time.thread_time()
        common.add_(noise[step : step + numel])  # a new difference, as a step would make one
        added = time.thread_time()
        own = [
            code(comm, x, theta, [], height, ranks if ranks > 2 else 1) for x, theta, _ in fragments
        ]
        sent: Any = [scaled(coded.on_host(comm), 1 / ranks) for coded in own]
        terms = sum_between(comm, form, sent, lambda _, parts, tag: dict(enumerate(parts)))
        for (x, theta, grad), coded, *sums in zip(fragments, own, *terms, strict=True):
            merge(comm, theta, [*filter(None, sums)], x, coded, Scattered.of(grad))
        rounds.append(time.thread_time() - added)
        adds.append(added - began)
    return statistics.median(rounds) / numel * 1e9, statistics.median(adds) / numel * 1e9


def arithmetic_row(numel: int, dtype: torch.dtype, ranks: int) -> dict[str, str]:
    times = {form: round_times(numel, dtype, height, ranks) for form, height in FORMS.items()}
    row = {"weights": f"{numel:,}", "type": str(dtype).removeprefix("torch."), "ranks": str(ranks)}
    row |= {form: f"{whole:.2f}" for form, (whole, _) in times.items()}
    return row | {"`add_`": f"{statistics.median(add for _, add in times.values()):.2f}"}


def train(rank: int, method: dict[str, object], millions: int, device: str, height: int) -> Used:
    form = _steering.RoundForm(bits_of(height), height) if height else _steering.RoundForm()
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
    method: dict[str, object], millions: int, height: int, options: argparse.Namespace
) -> Used:
    """Rank 0's figures, from new processes."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        os.environ["MASTER_PORT"] = str(free.getsockname()[1])
    with ProcessPoolExecutor(options.ranks, multiprocessing.get_context("spawn")) as pool:
        arguments = method, millions, options.device, height
        ranks = [pool.submit(train, rank, *arguments) for rank in range(options.ranks)]
        return [rank.result() for rank in ranks][0]  # noqa: RUF015 - any rank's error is raised


class _Traffic(TorchDispatchMode):
    """Counts the operators on the meta device, and each tensor that one reads or writes once.

    A value that is read by its index costs 64 bytes, and one that is added to costs 128. `nbytes`
    caps that at the whole vector, since neighbouring columns share their lines of the cache.
    """

    def __init__(self) -> None:
        super().__init__()
        self.operators = self.nbytes = self.uncapped = self.over_bus = 0

    def __torch_dispatch__(self, op: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = op(*args, **kwargs or {})
        name = op.overloadpacket.__name__
        tensors = [x for x in tree_leaves([args, result]) if isinstance(x, torch.Tensor)]
        if op.is_view or "empty" in name or not any(x.device.type == "meta" for x in tensors):
            return result
        if name.startswith("new_"):
            tensors = tensors[1:]
        if name == "zero_":
            tensors = tensors[:1]
        if name == "_to_copy" and tensors[0].is_cpu:
            self.over_bus += tensors[0].nbytes
        scattered = whole = 0
        if name in ("index_add_", "index_select") and len(args[0]) > 256:
            passes = 2 if name == "index_add_" else 1
            scattered, whole = 64 * passes * len(args[2]), passes * args[0].nbytes
            tensors = [x for x in tensors if x is not args[0]]
        nbytes = sum(x.nbytes for x in tensors)
        self.operators += 1
        self.nbytes += nbytes + min(scattered, whole)
        self.uncapped += nbytes + scattered
        return result


def _zeros_like(change: Any) -> Any:
    """In main memory."""
    bits, scale_B = np.zeros(change.bits.shape, np.uint8), np.ones(change.scale_B.shape, np.float32)
    return change._replace(bits=bits, scale_B=scale_B)


def counted(height: int) -> tuple[_Traffic, list[Any]]:
    """A round of two ranks on the meta device, and changes in main memory that have its sizes."""
    x, theta = torch.empty(2, GPT2, device="meta")
    grad = Scattered({at: x[at : at + 10**6] for at in range(0, GPT2, 10**6)}, x)
    with _Traffic():  # the tables are made once, and a first mode imports what reads `is_meta`
        changes.prepare_device(x.device)
        few_bits._bins_on(x.device)
    on_host = []
    with (
        mock.patch.object(changes, "copied_to", torch.Tensor.to),
        mock.patch.object(torch.Tensor, "is_meta", False),  # or 4 bits would only get their sizes
    ):
        traffic = _Traffic()
        for part in parts_of(GPT2, 4):
            with traffic:
                own = changes.code_difference(x[part], theta[part], [], height)
                traffic.operators += 2  # the copies to the host
                traffic.over_bus += own.bits.nbytes + own.scale_B.nbytes
                on_host.append(_zeros_like(own))
                own = on_host[-1] if height else own
                terms = [own._replace(scale_B=on_host[-1].scale_B), _zeros_like(own)]
                changes.add_changes(theta[part], terms, x[part], own, grad[part])
    return traffic, on_host


def host_seconds(own: list[Any], height: int) -> float:
    """All that a GPU's host does with the bytes of such a round, apart from the wire."""
    counts = [part.stop - part.start for part in parts_of(GPT2, 4)]
    form = Changes(counts, Rests(torch.device("cpu")), height)
    seconds = []
    for _ in range(7):
        began = time.thread_time()
        assert all(map(is_finite, own))
        sent: Any = [scaled(change, 0.5) for change in own]
        for change, *terms in zip(own, sent, form.unpack(form.pack(sent)), strict=True):
            came = changes._grouped(terms, change)[0].signs if height else terms[1]
            came.bits.copy()  # as into pinned memory
        seconds.append(time.thread_time() - began)
    return statistics.median(seconds)


def gpu_seconds(height: int) -> tuple[float, float, int]:
    """Of a round and of a step of fused AdamW, and the bytes of the round's temporaries."""
    comm: Any = SimpleNamespace(spend=lambda work: None, until=lambda _: torch.cuda.synchronize())
    x, theta, grad = torch.randn(3, GPT2, device="cuda")
    scattered = Scattered({at: grad[at : at + 10**6] for at in range(0, GPT2, 10**6)}, grad)
    weights = nn.Parameter(x.clone())
    weights.grad = grad
    optimizer = torch.optim.AdamW([weights], fused=True)
    parts = parts_of(GPT2, 4)

    def take_round() -> None:
        offer = [code(comm, x[part], theta[part], [], height) for part in parts]
        for part, own in zip(parts, offer, strict=True):
            sent: Any = scaled(own.on_host(comm), 0.5)
            terms = [sent, sent._replace(bits=sent.bits[...])]
            merge(comm, theta[part], terms, x[part], own, scattered[part])

    medians = []
    for work in (optimizer.step, take_round):
        seconds = []
        for _ in range(7):
            torch.cuda.synchronize()
            torch.cuda.reset_peak_memory_stats()
            began = time.perf_counter()
            work()
            torch.cuda.synchronize()
            seconds.append(time.perf_counter() - began)
        medians.append(statistics.median(seconds))
    return medians[1], medians[0], torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated()


def gpu_row(form: str, device: str) -> dict[str, str]:
    traffic, own = counted(FORMS[form])
    row = {
        "form": form,
        "operators": str(traffic.operators),
        "bytes for each weight": f"{traffic.nbytes / GPT2:.0f}",
        "without the cap": f"{traffic.uncapped / GPT2:.0f}",
        "MB over the bus": f"{traffic.over_bus / 1e6:.1f}",
        "the host, ms": f"{1e3 * host_seconds(own, FORMS[form]):.1f}",
    }
    if device == "cuda":
        seconds, adamw, nbytes = gpu_seconds(FORMS[form])
        row |= {"on the GPU, ms": f"{1e3 * seconds:.1f}", "fused AdamW, ms": f"{1e3 * adamw:.1f}"}
        row["temporaries, MB"] = f"{nbytes / 1e6:.0f}"
    return row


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
    print(f"\n{markdown([gpu_row(form, options.device) for form in FORMS])}")
    rows = []
    for millions in options.millions:
        plain = measure(BASELINE, millions, 0.0, options)
        rows += [row_of(millions, form, plain, options) for form in FORMS]
    if rows:
        print(f"\n{markdown(rows)}")


if __name__ == "__main__":
    main()

"""Microbenchmarks that calibrate the cost model.

Memory-bound kernels are timed on vectors of the model's size, against the bytes that the model
counts for them. Operations are priced by timing single layers, forward and backward: each layer
mixes several kinds, so the prices are a non-negative least-squares fit.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from thinwire._base.operations import FlopCount
from thinwire._base.passes import OPERATIONS
from thinwire.collectives.sparse import Sparse, merge, top
from thinwire.compress import (
    accumulate_and_select,
    add_sets,
    num_kept,
    prepare,
    qsgd,
    select_top,
)
from thinwire.compress.cost import (
    code_work,
    dequantise_work,
    factor_work,
    merge_work,
    momentum_work,
    quantise_work,
    scan_work,
    scatter_work,
    selection_work,
)
from thinwire.compress.fused import accumulate_above
from thinwire.compress.indices import decode_indices, encode_indices
from thinwire.compress.powersgd import left, orthogonalise, product, right
from thinwire.planner.measure.clock import clock_of
from thinwire.planner.measure.results import Kernel, spread_of
from thinwire.seeds import generator_for
from thinwire.wire.base import Work

_DENSITY = 0.001
_MIN_ENTRIES = 1 << 14  # in a smaller sparse set, call overhead would inflate the price per entry
_LARGE = 16 << 20
_MAX_ELEMENTS = 32 << 20  # far beyond the caches, rates no longer depend on the size
_FLOAT = 4
_MIN_REPEATS, _MAX_REPEATS = 3, 200
_BLOCK = 0.025  # seconds: several of the scheduler's time slices
_RANK = 4
_SWEEPS = 500


@dataclass(frozen=True)
class _Trial:
    """A call to time, the work that it is charged as, and its untimed setup."""

    work: Work
    call: Callable[[], Any]
    before: Callable[[], Any] = lambda: None


def measure_memory(seconds: float, alone: bool = False) -> Kernel:
    """Adding one vector to another, 64 MB each: read two, write one."""
    a, b = torch.zeros(_LARGE), torch.ones(_LARGE)
    return _timed(
        _Trial(Work(memory_bytes=3.0 * _FLOAT * _LARGE), lambda: a.add_(b)), seconds, alone
    )


def measure_kernels(
    num_params: int, seconds: float, alone: bool = False
) -> Iterator[tuple[str, Kernel]]:
    """Time each kernel except the optimizer's, in about `seconds`. For `alone` see `clock_of`."""
    trials = _trials(min(num_params, _MAX_ELEMENTS))
    share = seconds / len(trials)
    for kind, trial in trials.items():
        yield kind, _timed(trial, share, alone)


def _trials(numel: int) -> dict[str, _Trial]:
    k = num_kept(_DENSITY, numel)
    entries = max(k, min(numel // 16, _MIN_ENTRIES))
    grad = torch.randn(numel, generator=generator_for(0, "gradient"))
    start = torch.randn(numel, generator=generator_for(0, "memory")).mul_(0.5)
    memory = start.clone()
    prepare(memory)
    one, other = select_top(grad, entries), select_top(start, entries)
    threshold = float(select_top(grad, k).value.abs().min())
    codec = qsgd(bits=4)
    state = codec.init(grad)
    packet = codec.encode(grad, state)

    def select() -> Sparse:
        return accumulate_and_select(memory, grad, 0.25, k)

    def scan() -> Sparse:
        return accumulate_above(memory, grad, 0.25, threshold, 2 * k)

    def code() -> torch.Tensor:
        return decode_indices(encode_indices(one.index, numel), numel)

    again = lambda: memory.copy_(start)  # noqa: E731  selection empties the memory
    return {
        "select": _Trial(selection_work(numel), select, again),
        "scan": _Trial(scan_work(numel), scan, again),
        # Two sets: the cost model counts both.
        "merge": _Trial(merge_work(2 * entries), lambda: top(merge(one, other), entries)),
        "code": _Trial(Work(memory_bytes=2 * code_work(entries).memory_bytes), code),
        "scatter": _Trial(scatter_work(entries), lambda: add_sets([one], memory)),
        "momentum": _Trial(momentum_work(numel), lambda: memory.mul_(0.9).add_(grad)),
        "quantise": _Trial(quantise_work(numel), lambda: codec.encode(grad, state)),
        "dequantise": _Trial(dequantise_work(numel), lambda: memory.add_(codec.decode(packet))),
        "factor": _factor(grad, start.clone()),
    }


def _factor(grad: torch.Tensor, memory: torch.Tensor) -> _Trial:
    """One square matrix of about that many elements."""
    side = max(1, int(grad.numel() ** 0.5))
    rank, numel = min(_RANK, side), side * side
    m, g = memory[:numel].view(side, side), grad[:numel].view(side, side)
    q = torch.randn(side, rank, generator=generator_for(0, "factor"))
    out = torch.empty_like(m)

    def step() -> None:
        m.add_(g, alpha=0.25)
        p = orthogonalise(left(m, q))
        new = right(m, p)
        m.addmm_(p, new.t(), alpha=-1)
        product(p, new, out=out)

    return _Trial(factor_work(numel, rank), step, lambda: m.copy_(g))


def _timed(trial: _Trial, seconds: float, alone: bool) -> Kernel:
    """Seconds per call, averaged over blocks of calls.

    One call mostly fits in a time slice, so a median of single calls would hide shared cores.
    """
    trial.before()
    trial.call()  # compiles, and touches the memory
    means: list[float] = []
    until = time.perf_counter() + seconds
    with clock_of(alone) as clock:
        while len(means) < _MAX_REPEATS and (
            len(means) < _MIN_REPEATS or time.perf_counter() < until
        ):
            spent, calls = 0.0, 0
            while spent < _BLOCK:
                trial.before()
                began = clock()
                trial.call()
                spent += clock() - began
                calls += 1
            means.append(spent / calls)
    return Kernel(nbytes=trial.work.memory_bytes, seconds=spread_of(means))


def measure_operations(seconds: float, alone: bool = False) -> dict[str, float]:
    """Seconds per unit of each of `passes.OPERATIONS` in float32, measured for about `seconds`."""
    steps, amounts = list(_steps()), []
    for step in steps:
        with FlopCount() as count:
            step()
        amounts.append(count.amounts)
    times: list[list[float]] = [[] for _ in steps]
    until = time.perf_counter() + seconds
    with clock_of(alone) as clock:
        # By turns, so that a layer finds the caches as cold as it does in a model.
        while len(times[0]) < _MIN_REPEATS or time.perf_counter() < until:
            for step, found in zip(steps, times, strict=True):
                began = clock()
                step()
                found.append(clock() - began)
    return fit_prices(amounts, [statistics.median(found) for found in times])


def fit_prices(amounts: Sequence[Mapping[str, int]], seconds: Sequence[float]) -> dict[str, float]:
    """The prices, none negative, that give these times with the least relative error.

    >>> prices = fit_prices([{"matmul": 10, "call": 1}, {"matmul": 1, "call": 5}], [23, 17])
    >>> {kind: round(price, 6) for kind, price in prices.items()}
    {'matmul': 2.0, 'call': 3.0}
    """
    kinds = [kind for kind in OPERATIONS if any(each.get(kind) for each in amounts)]
    rates = np.array([[each.get(kind, 0) for each in amounts] for kind in kinds]) / seconds
    prices = np.zeros(len(kinds))
    for _ in range(_SWEEPS):  # coordinate descent; scipy, which has a solver, is optional
        for i, rate in enumerate(rates):
            prices[i] = max(0.0, prices[i] + rate @ (1 - prices @ rates) / (rate @ rate))
    return dict(zip(kinds, prices.tolist(), strict=True))


def _steps() -> Iterator[Callable[[], object]]:
    lstm = nn.LSTM(256, 256)
    yield _step(nn.Linear(1024, 1024), 512, 1024)
    yield _step(nn.Linear(1024, 16384), 32, 1024)  # like a model's weights, beyond the caches
    yield _step(nn.Linear(128, 128), 4096, 128)
    yield _step(nn.Conv2d(128, 128, 3, padding=1), 8, 128, 16, 16)
    yield _step(nn.Conv2d(32, 128, 1), 8, 32, 32, 32)
    yield _step(nn.Conv2d(128, 128, 3, padding=1, groups=128), 8, 128, 16, 16)
    yield _step(lambda x: functional.scaled_dot_product_attention(x, x, x), 2, 8, 192, 64)
    yield _step(lambda x: lstm(x)[0], 32, 16, 256)
    yield _step(lambda x: (x * x + x).relu() * 0.5, 1024, 1024)
    yield _step(lambda x: functional.gelu(x).tanh().log_softmax(-1), 1024, 1024)
    yield _step(nn.Sequential(nn.BatchNorm1d(64), nn.LayerNorm(256)), 64, 64, 256)
    yield _step(nn.MaxPool2d(2), 8, 64, 32, 32)
    yield _step(nn.Dropout(0.1), 512, 1024)
    yield _step(nn.Sequential(*[m for _ in range(32) for m in (nn.Linear(8, 8), nn.ReLU())]), 4, 8)


def _step(layer: Callable[[torch.Tensor], torch.Tensor], *shape: int) -> Callable[[], object]:
    x = torch.randn(shape, requires_grad=True)
    wanted = [x, *(layer.parameters() if isinstance(layer, nn.Module) else ())]
    grad = torch.randn_like(layer(x))
    return lambda: torch.autograd.grad(layer(x), wanted, grad)

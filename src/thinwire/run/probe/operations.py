"""What each kind of operation costs on this machine, for the steps of simulated scripts.

Single layers are timed and counted, forward and backward. Each mixes several kinds, so the prices
are the non-negative least-squares fit to all of them.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from thinwire._base.operations import FlopCount
from thinwire._base.passes import OPERATIONS
from thinwire.run.probe.cores import clock_of

__all__ = ["fit_prices", "measure_operations"]

_LEAST_ROUNDS = 3
_SWEEPS = 500


def measure_operations(seconds: float, alone: bool = False) -> dict[str, float]:
    """Seconds for one unit of each of `passes.OPERATIONS`, in float32.

    Args:
        seconds: to measure for, about.
        alone: see `clock_of`.
    """
    steps, amounts = list(_steps()), []
    for step in steps:
        with FlopCount() as count:
            step()
        amounts.append(count.amounts)
    times: list[list[float]] = [[] for _ in steps]
    until = time.perf_counter() + seconds
    with clock_of(alone) as clock:
        # By turns, so that a layer finds the caches as cold as it does in a model.
        while len(times[0]) < _LEAST_ROUNDS or time.perf_counter() < until:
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

"""What gossiping workers do all together, through one of them.

Shape suffixes: P all parameters, N workers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeAlias

import numpy as np
import torch

from thinwire._base.flat import for_mean, widened
from thinwire.collectives import all_reduce
from thinwire.wire.packet import Packet
from thinwire.worker import Worker
from thinwire.worker.replica import Replica

_Parts: TypeAlias = Iterator[torch.Tensor]


def average_all(w: Worker, rates_NN: np.ndarray | None = None) -> None:
    """End a training: give all workers the mean of their models, and test it. Blocks.

    This is a ring all-reduce, unless the ring would cross a link so slow that going through the
    best-connected worker is faster.

    Args:
        w: the worker; all call.
        rates_NN: bytes per second, equal on all workers; by default the plan's.
    """
    if w.size > 1:
        rates = w.plan.rates if rates_NN is None else rates_NN
        hub = None if rates is None else _hub(np.array(rates))
        with w.phase("merge"):
            if hub is not None:
                w.params.copy_(_through_hub(w, w.params, _mean, hub, "last average"))
            else:
                own_P = for_mean(w.params, w.size, 1 / w.size)
                w.params.copy_(all_reduce(w.comm, own_P, "ring").div_(w.size))
        if isinstance(w.replica, Replica):  # a script has its own data, and is warned at its start
            w.replica.renew_statistics()
    w.evaluate(w.plan.steps)


def gather_rows(w: Worker, row_N: torch.Tensor) -> np.ndarray:
    """Every worker's row, (N, N), equal on all. Blocks."""
    table = _through_hub(w, row_N, lambda rows: torch.cat(list(rows)), 0, "rows")
    return table.view(w.size, w.size).numpy()


def _hub(rates_NN: np.ndarray) -> int | None:
    """The best-connected rank, if going through it beats a ring in the order of ranks."""
    size = len(rates_NN)
    ring = np.roll(rates_NN, -1, axis=1).diagonal().min()
    links = np.minimum(rates_NN, rates_NN.T)[~np.eye(size, dtype=bool)].reshape(size, -1)
    # All share the hub's own line, which is at least as fast as its fastest link.
    rate_N = np.minimum(links.min(axis=1), links.max(axis=1) / (size - 1))
    return int(rate_N.argmax()) if rate_N.max() > 2 * ring else None


def _mean(models: _Parts) -> torch.Tensor:
    total_P, count = widened(next(models)).clone(), 1
    for model_P in models:
        total_P.add_(model_P)
        count += 1
    return total_P.div_(count)


def _through_hub(
    w: Worker,
    x: torch.Tensor,
    combine: Callable[[_Parts], torch.Tensor],
    hub: int,
    tag: str,
) -> torch.Tensor:
    """The hub combines the tensors of all and sends them the result."""
    if w.rank != hub:
        w.send(hub, x, (tag, "up"))
        return w.receive(hub, (tag, "down"))[1]
    result = combine(
        x if rank == hub else w.receive(rank, (tag, "up"))[1].to(x.device) for rank in range(w.size)
    )
    packet = Packet.of(result, step=w.comm.step)
    for rank in range(w.size):
        if rank != w.rank:
            w.comm.post(rank, packet, (tag, "down"))
    return result

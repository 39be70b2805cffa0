"""A virtual cluster on which coded layers live."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from thinwire.api.reproduce._sazd_bed import LateAnswers
from thinwire.cluster import Cluster, Node
from thinwire.coded import Master, serve_coded
from thinwire.wire import Comm, FaultPlan
from thinwire.wire.faults import Fault
from thinwire.wire.virtual import World


def run_coded(
    program: Callable[[Master], Any],
    workers: int,
    *,
    faults: Sequence[Fault] = (),
    slow: Sequence[int] = (),
    before_product: Callable[[Comm], object] = lambda comm: None,
    **settings: Any,
) -> Any:
    """What `program(master)` returns.

    Args:
        program: of rank 0.
        workers: beside it.
        faults: see `thinwire.wire.faults`.
        slow: workers that compute a thousand times slower.
        before_product: see `serve_coded`.
        settings: of `Master`.
    """
    size = {"memory_rate": 8e12, "egress": 125e9, "ingress": 125e9}
    nodes = tuple(
        Node(name=f"n{i}", flops=1e12, slowdown=1000.0 if i in slow else 1.0, **size)
        for i in range(workers + 1)
    )

    def rank(comm):
        if comm.rank:
            return serve_coded(comm, before_product=lambda: before_product(comm))
        with Master(comm, **{"announce": lambda line: None, **settings}) as master:
            return program(master)

    cluster = Cluster(name="test", nodes=nodes, default_latency=1e-6)
    return World(cluster, losses="elastic", faults=FaultPlan(faults)).run(rank)[0]


@pytest.fixture
def coded() -> Callable[..., Any]:
    """See `run_coded`."""
    return run_coded


@pytest.fixture
def late() -> LateAnswers:
    """See `LateAnswers`."""
    return LateAnswers()

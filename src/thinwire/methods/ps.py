"""Synchronous SGD through one parameter server or through sharded ones."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal, TypeAlias

import torch

from thinwire import collectives
from thinwire.methods.base import Method, Paper, Traits, Tuned, lockstep_traits
from thinwire.methods.ranges import check_at_least
from thinwire.wire.base import Comm, Work
from thinwire.wire.packet import Packet
from thinwire.worker import Worker

Via: TypeAlias = Literal["all-reduce", "servers"]
"""How an overlapped method sums its messages."""


@dataclass(frozen=True, kw_only=True)
class ParameterServer(Method):
    """All workers push their gradients to servers, which send the mean back.

    It computes what `ssgd` computes, in two hops. The servers are the first ranks, each with an
    equal slice. One server's link carries P−1 gradients each way; with a server on every worker
    the traffic is a ring's. As in BytePS the servers only add, and each worker runs the optimizer.

    `wfbp:via=servers` and `bytescheduler:via=servers` do the same while backward goes on.

    Update rule: `x ← x − lr · Σ_i s_i · g_i(x)`, s_i being worker i's share of the batch.

    Args:
        shards: number of servers, at most one per worker; 0 is one on every worker.

    Example:
        >>> ParameterServer(shards=0).exact
        True
    """

    shards: int = 1

    paper: ClassVar[Paper | None] = Paper(
        authors="Li, Andersen, Park, Smola, Ahmed, Josifovski, Long, Shekita and Su",
        title="Scaling Distributed Machine Learning with the Parameter Server",
        venue="OSDI",
        year=2014,
    )
    traits: ClassVar[Traits] = lockstep_traits(
        traffic="4·m up, 4·m down", staleness="0", packets_only=True
    )
    # An all-reduce computes the same with no more bytes on any link.
    proposed: ClassVar[bool] = False

    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.2}}}

    @property
    def exact(self) -> bool:
        """See `Method`."""
        return True

    def __post_init__(self) -> None:
        check_at_least(0, shards=self.shards)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        for batch in w.batches():
            gradient = w.gradient(batch)
            with w.phase("merge"):
                mean = sum_on_servers(w.comm, gradient.mul_(batch.weight), self.shards)
            w.apply(mean)


def sum_via(via: Via, comm: Comm, x: torch.Tensor, algorithm: str = "auto") -> None:
    """Sum a vector over all workers in place, by that all-reduce or with a server on every worker.
    Blocks."""
    if via == "servers":
        sum_on_servers(comm, x, min(comm.size, max(1, len(x))))
    else:
        collectives.all_reduce(comm, x, algorithm)


def sum_on_servers(comm: Comm, x: torch.Tensor, shards: int) -> torch.Tensor:
    """Sum a vector over all workers in place, each of the first ranks adding one slice. Blocks."""
    parts = x.tensor_split(min(shards or comm.size, comm.size))
    others = [rank for rank in range(comm.size) if rank != comm.rank]
    servers = [rank for rank in others if rank < len(parts)]

    def wait(rank: int, tag: str) -> torch.Tensor:
        packet = comm.wait(rank, tag).packet
        assert packet is not None
        return packet.buffers[0].to(x.device)

    for rank in servers:
        comm.post(rank, Packet.of(parts[rank], kind="gradient"), "push")
    if others and comm.rank < len(parts):
        own = parts[comm.rank]
        for rank in others:
            own.add_(wait(rank, "push"))
            comm.spend(Work(memory_bytes=3 * own.nbytes))
        total = Packet.of(own, kind="gradient")
        for rank in others:
            comm.post(rank, total, "pull")
    for rank in servers:
        parts[rank].copy_(wait(rank, "pull"))
    return x

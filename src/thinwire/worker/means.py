"""Testing the mean of all replicas, for methods whose replicas differ.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from thinwire.wire.base import Comm
from thinwire.wire.packet import Packet
from thinwire.worker.replica import Replica


class Means:
    """Collects the replicas' parameters, outside of time and traffic, and has rank 0 test their
    mean. Each worker has one."""

    def __init__(self) -> None:
        self._number = 0

    def test(self, comm: Comm, replica: Replica, steps: int, samples: int) -> None:
        """All workers call alike. On the virtual cluster nobody waits: the last that comes tests.
        On real processes rank 0 blocks until all have come.

        Args:
            comm: this worker's.
            replica: this worker's.
            steps: done.
            samples: that all workers have used.
        """
        if replica.learner.timing_only:
            return
        tag = "replicas' mean", self._number
        self._number += 1
        if comm.meetings is not None:
            meeting: dict[int, Any] = comm.meetings.setdefault(tag, {})
            meeting[comm.rank] = replica, replica.params.clone()
            if len(meeting) == comm.size:
                del comm.meetings[tag]
                mean_P = _mean(meeting[rank][1] for rank in range(comm.size))
                meeting[0][0].evaluate(steps, samples, final=True, of=mean_P)
        elif comm.rank:
            packet = Packet.of(replica.params)
            comm.post(0, packet, tag)
            comm.meter.left_out.sent += packet.nbytes
            comm.meter.left_out.messages_sent += 1
        else:
            with comm.phase("evaluate"):
                others = [comm.wait(rank, tag).packet for rank in range(1, comm.size)]
            parts = [packet.buffers[0] for packet in others if packet is not None]
            comm.meter.left_out.received += sum(p.nbytes for p in others if p is not None)
            own = replica.params
            mean_P = _mean([own, *(part.to(own.device) for part in parts)])
            replica.evaluate(steps, samples, final=True, of=mean_P)


def _mean(params: Iterable[torch.Tensor]) -> torch.Tensor:
    """Summed by rank: the same bits on both wires."""
    parts = iter(params)
    total_P = next(parts).clone()
    count = 1
    for part in parts:
        total_P.add_(part)
        count += 1
    return total_P.div_(count)

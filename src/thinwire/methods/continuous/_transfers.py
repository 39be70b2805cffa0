"""How the bytes of a round of `continuous` cross the link: timed, or in slices that give way.

A part travels as up to three kinds of packet, which the receiver tells apart by their buffers::

    none   leaves just before a part that is timed, so the time between their arrivals is the part's
    one    a slice of the part's body
    two    the head, and the rest of the body
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from thinwire.methods._coded_sums import Buffers, others_in_turn
from thinwire.wire.base import Comm
from thinwire.wire.hosts import levels_of
from thinwire.wire.packet import Packet

_SLICE_SECONDS = 0.02
"""The time on the wire at which a slice aims. A script's collective may wait for a whole one."""

_INSTANT = 1e-9
"""Seconds of bytes that a shaper has let through at once. Zero would mean that nothing is known of
the link, and the next round would then be dense."""

_HASTE = 0.8
"""The part of a slice's time after which the next one leaves. A sleep ends late."""


class Transfer:
    """The messages of one round.

    Args:
        least_bytes: a smaller vector says little of the link, as when a worker has no offer.
        jitter: the seconds by which two messages may arrive apart on any link.
        pace: the expected `byte_time` if the bytes should leave in slices, or else 0. A collective
            of the script would queue behind a whole round.
        held_until: gives the time up to which nothing should leave.

    Attributes:
        byte_time: the measured seconds of a whole sum for each byte of a worker's vector, or None.
            It leaves out the latency, and other workers' lateness.
    """

    def __init__(
        self,
        least_bytes: float,
        jitter: float,
        pace: float = 0.0,
        held_until: Callable[[], float] = lambda: 0.0,
    ):
        self.byte_time: float | None = None
        self._least_bytes = least_bytes
        self._jitter = jitter
        self._pace = pace
        self._held_until = held_until

    def exchange(self, comm: Comm, parts: Sequence[Buffers], tag: str) -> dict[int, Buffers]:
        """See `Exchange`. Blocks."""
        others = others_in_turn(comm)
        # Two ends swap whole vectors. More send each end its part, and then the parts' sums.
        num_parts, num_hops = (1, 1) if comm.size == 2 else (comm.size, 2)
        nbytes = max(len(parts[rank][1]) for rank in others) * num_parts
        is_timed = not self._pace and tag != "sums" and nbytes >= self._least_bytes
        self._send(comm, parts, tag, self._pace * nbytes / num_hops, is_timed)
        came = {}
        for rank in others:
            came[rank], seconds = _receive(comm, rank, tag)
            if seconds is not None:  # the slowest link counts
                seconds = max(seconds - self._jitter, _INSTANT)
                byte_time = seconds / sum(x.nbytes for x in came[rank])
                self.byte_time = max(self.byte_time or 0.0, byte_time * num_hops / num_parts)
        return came

    def _send(
        self, comm: Comm, parts: Sequence[Buffers], tag: str, seconds: float, is_timed: bool
    ) -> None:
        others = others_in_turn(comm)
        count = max(round(seconds / _SLICE_SECONDS), 1)
        for number in range(count):
            if number:
                comm.sleep(_HASTE * seconds / count)
            if self._held_until():
                comm.until(lambda: comm.now() >= self._held_until())
            for rank in others if is_timed else ():
                comm.post(rank, Packet((), "control"), tag)
            for rank in others:
                head, body = parts[rank]
                piece = body[len(body) * number // count : len(body) * (number + 1) // count]
                buffers = (head, piece) if number == count - 1 else (piece,)
                comm.post(rank, Packet(buffers, "gradient"), tag)

    def probe(self, comm: Comm, nbytes: int) -> None:
        """Time the first hop of a sum of so many bytes, without a sum. All workers call. Blocks."""
        levels = levels_of(comm)
        between = comm if levels is None else levels.between
        if between is not None and between.size > 1:
            size = nbytes if between.size == 2 else -(-nbytes // between.size)
            # Random, because a tunnel may compress zeros.
            noise = torch.empty(size, dtype=torch.uint8, device="cpu")
            noise.random_(generator=torch.Generator())
            self.exchange(between, [(noise[:0], noise)] * between.size, "probe")


def _receive(comm: Comm, rank: int, tag: str) -> tuple[Buffers, float | None]:
    """A part, and its seconds on the wire if it was timed. Blocks."""
    began = None
    slices: list[torch.Tensor] = []
    while True:
        arrival = comm.wait(rank, tag)
        assert arrival.packet is not None
        buffers = arrival.packet.buffers
        if len(buffers) == 2:
            body = torch.cat([*slices, buffers[1]]) if slices else buffers[1]
            return (buffers[0], body), None if began is None else arrival.time - began
        if buffers:
            slices += buffers
        else:
            began = arrival.time

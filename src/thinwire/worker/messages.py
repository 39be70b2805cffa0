"""Tensors and numbers from one program to another: what a method sends and receives."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import overload

import torch

from thinwire.errors import DeadlineError
from thinwire.wire.base import ANY, Comm, Tag
from thinwire.wire.packet import Packet


class Talking:
    """What workers and servers have in common.

    Attributes:
        comm: the seam.
    """

    comm: Comm

    def phase(self, name: str) -> contextlib.AbstractContextManager[None]:
        """A block whose time the record counts as a phase's ("select", "encode", "merge" ...), see
        `Comm.phase`. Gradients, collectives, sending, waiting and `apply` are counted by
        themselves."""
        return self.comm.phase(name)

    def send(
        self,
        endpoint: int,
        x: torch.Tensor,
        tag: Tag = "send",
        *more: torch.Tensor,
        **numbers: float,
    ) -> None:
        """Post a copy of a tensor, of more tensors and of numbers, in one message; never blocks."""
        with self.phase("send"):
            self.comm.post(endpoint, _message(self.comm.step, (x, *more), numbers), tag)

    @overload
    def receive(self, endpoint: int = ANY, tag: Tag = "send") -> Received: ...

    @overload
    def receive(
        self, endpoint: int = ANY, tag: Tag = "send", *, until: float
    ) -> Received | None: ...

    def receive(
        self, endpoint: int = ANY, tag: Tag = "send", *, until: float | None = None
    ) -> Received | None:
        """Who has sent the next message with this tag, and its tensor (1-D). Blocks.

            rank, gradient = s.receive(tag="gradient")

        Args:
            endpoint: from whom; `ANY` for whoever comes first.
            tag: that it was sent with.
            until: a moment of `comm.now()` at which the wait ends, with None.
        """
        found = _receive(self.comm, endpoint, tag, until)
        if found is not None:
            self._came(found)
        return found

    def _came(self, found: Received) -> None:
        """For those who count."""


class Received(tuple[int, torch.Tensor]):
    """A message: who has sent it, and its first tensor.

    Attributes:
        tensors: all that it has.
        numbers: by name.
    """

    tensors: tuple[torch.Tensor, ...]
    numbers: Mapping[str, float]

    def __new__(
        cls, src: int, tensors: tuple[torch.Tensor, ...], numbers: Mapping[str, float]
    ) -> Received:
        self = super().__new__(cls, (src, tensors[0] if tensors else torch.empty(0, device="cpu")))
        self.tensors, self.numbers = tensors, numbers
        return self


def _message(step: int, tensors: Sequence[torch.Tensor], numbers: Mapping[str, float]) -> Packet:
    """Numbers go last: their values, then their names."""
    if not numbers:
        return Packet.of(*tensors, step=step)
    names = torch.frombuffer(bytearray("\0".join(numbers).encode()), dtype=torch.uint8)
    values = torch.tensor(list(numbers.values()), dtype=torch.float64, device="cpu")
    return Packet.of(*tensors, values, names, kind="named", step=step)


def _receive(comm: Comm, endpoint: int, tag: Tag, until: float | None) -> Received | None:
    try:
        left = None if until is None else max(0.0, until - comm.now())
        arrival = comm.wait(endpoint, tag, left)
    except DeadlineError:
        if until is None:
            raise
        return None
    packet = arrival.packet
    if packet is None:
        return Received(arrival.src, (), {})
    if packet.kind != "named":
        return Received(arrival.src, packet.buffers, {})
    *tensors, values, names = packet.buffers
    keys = names.numpy().tobytes().decode().split("\0")
    return Received(arrival.src, tuple(tensors), dict(zip(keys, values.tolist(), strict=True)))

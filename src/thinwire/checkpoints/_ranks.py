"""The ranks that share a checkpoint, and what they tell each other about it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from thinwire.wire.base import Comm
from thinwire.wire.packet import Packet

_PART = 4 << 20
"""Bytes of a file that are on their way at a time."""


@dataclass(frozen=True)
class Ranks:
    """Who takes part.

    Args:
        rank: this one, 0..size-1.
        size: how many.
        share: given a plain value and a name equal on all ranks, returns every rank's value, by
            rank; all ranks call.
        comm: over which files go to the ranks that lack them; None: not at all.
    """

    rank: int
    size: int
    share: Callable[[Any, str], list[Any]]
    comm: Comm | None = None

    def pass_on(self, data: torch.Tensor | None, src: int, dst: int) -> torch.Tensor:
        """Give one rank another's bytes; only these two call. Blocks.

        Args:
            data: uint8, at the source.
            src: the source.
            dst: the destination.

        Returns:
            The bytes, at both.
        """
        comm = self.comm
        assert comm is not None
        if data is not None:
            comm.post(
                dst, Packet((torch.tensor([len(data)], device="cpu"),), kind="control"), "file size"
            )
            for part in data.split(_PART):
                comm.post(dst, Packet((part,), kind="control"), "file")
                comm.wait(dst, "file taken")  # or all of it would queue for a slow line
            return data
        parts, missing = [], int(_buffer(comm, src, "file size"))
        while missing:
            parts.append(_buffer(comm, src, "file"))
            comm.post(src, Packet((), kind="control"), "file taken")
            missing -= len(parts[-1])
        return torch.cat(parts)


def _buffer(comm: Comm, src: int, tag: str) -> torch.Tensor:
    packet = comm.wait(src, tag).packet
    assert packet is not None
    return packet.buffers[0]


ALONE = Ranks(0, 1, lambda value, _: [value])
"""One process."""

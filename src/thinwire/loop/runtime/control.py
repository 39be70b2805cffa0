"""Plain values that ranks exchange beside the method's own messages."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import msgspec
import torch

from thinwire.wire._survivors import post_to_all
from thinwire.wire.base import Comm, Tag
from thinwire.wire.packet import Packet


def share(comm: Comm, value: Any, tag: Tag) -> list[Any]:
    """Every rank's value, by rank; all ranks call. Blocks. A lost rank's is rank 0's.

    Args:
        comm: this rank's endpoint.
        value: numbers, texts, lists and dicts.
        tag: equal on all ranks.
    """
    return start_share(comm, value, tag)()


def start_share(comm: Comm, value: Any, tag: Tag) -> Callable[[], list[Any]]:
    """Begin a `share`, which travels beside what follows. Returns the wait for its values."""
    post_to_all(comm, [r for r in range(comm.size) if r != comm.rank], packed(value), tag)

    def wait() -> list[Any]:
        values: list[Any] = []
        for rank in range(comm.size):
            if rank == comm.rank:
                values.append(value)
                continue
            packet = comm.wait(rank, tag).packet
            values.append(values[0] if packet is None and comm.may_lose else unpacked(packet))
        return values

    return wait


def gather(comm: Comm, value: Any, tag: Tag) -> list[Any]:
    """Every rank's value, by rank, at rank 0; nothing elsewhere. All ranks call. Rank 0 blocks
    until the last has: they may end at very different times. None for one that has died.

    Args:
        comm: this rank's endpoint.
        value: numbers, texts, lists and dicts.
        tag: equal on all ranks.
    """
    if comm.rank:
        comm.post(0, packed(value), tag)
        return []
    packets = (comm.wait(r, tag, math.inf).packet for r in range(1, comm.size))
    return [value, *(None if packet is None else unpacked(packet) for packet in packets)]


def packed(value: Any) -> Packet:
    """Numbers, texts, lists and dicts as a packet."""
    data = bytearray(msgspec.msgpack.encode(value))
    return Packet((torch.frombuffer(data, dtype=torch.uint8),), kind="control")


def unpacked(packet: Packet | None) -> Any:
    """What `packed` was given."""
    assert packet is not None
    return msgspec.msgpack.decode(packet.buffers[0].numpy().tobytes())

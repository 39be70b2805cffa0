"""Nested dicts and lists of tensors and numbers from one worker to another, without pickle."""

from __future__ import annotations

import math
from typing import Any

import msgspec
import torch

from thinwire.errors import ThinwireError
from thinwire.wire.base import Comm, Tag
from thinwire.wire.packet import Packet


def send_tree(comm: Comm, dst: int, tree: Any, tag: Tag) -> None:
    """Post a copy: the structure, then the bytes of each tensor."""
    tensors: list[torch.Tensor] = []

    def stand_in(x: torch.Tensor) -> msgspec.msgpack.Ext:
        tensors.append(x)
        form = str(x.dtype).removeprefix("torch."), list(x.shape)
        return msgspec.msgpack.Ext(0, msgspec.msgpack.encode(form))

    data = bytearray(msgspec.msgpack.encode(tree, enc_hook=stand_in))
    comm.post(dst, Packet((torch.frombuffer(data, dtype=torch.uint8),), kind="control"), tag)
    for x in tensors:
        comm.post(dst, Packet.of(x.detach().reshape(-1).view(torch.uint8)), tag)


def receive_tree(comm: Comm, src: int, tag: Tag, deadline: float | None = None) -> Any:
    """What was sent, in main memory, with lists for tuples; None if the sender has left. Blocks."""
    tensors: list[tuple[torch.Tensor, list[int]]] = []

    def announce(_code: int, form: memoryview) -> torch.Tensor:
        dtype, shape = msgspec.msgpack.decode(form)
        tensors.append((torch.empty(0, dtype=getattr(torch, dtype), device="cpu"), shape))
        return tensors[-1][0]

    if (packet := comm.wait(src, tag, deadline).packet) is None:
        return None
    tree = msgspec.msgpack.decode(packet.buffers[0].numpy().tobytes(), ext_hook=announce)
    for x, shape in tensors:
        if (packet := comm.wait(src, tag).packet) is None:
            return None
        if (came := packet.payload_nbytes) != math.prod(shape) * x.itemsize:
            raise ThinwireError(f"rank {src} announced a tensor of {shape} and sent {came} bytes")
        x.resize_(shape).view(-1).view(torch.uint8).copy_(packet.buffers[0])
    return tree

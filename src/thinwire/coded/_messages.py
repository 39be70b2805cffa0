"""What the master and its workers send each other.

Every message to a worker is a packet of one tag, so that they are done in the order in which they
were sent: a late worker may skip products, and never an update. The first buffer of a packet holds
whole numbers and the shapes of the tensors that follow. A request's numbers are its serial number
for this worker, what is asked for, and the arguments; an answer's is a `Reply`.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

import msgspec
import torch

from thinwire.wire.packet import Packet

REQUESTS = "coded"
ANSWERS = "coded answer"

_HEAD = msgspec.msgpack.Decoder(tuple[list[int], list[list[int]]])


class Request(IntEnum):
    """What a worker is asked for, with its arguments.

    HOLD: code, rows, columns, k, s, machine, the operator's numbers; the blocks of rows and of
        columns, then the momentum of each; empty where there is none.
    FORWARD: call, whether a backward pass will follow; the input.
    BACKWARD: call, whether an answer is wanted, whether an update will follow, height and width of
        the input if it has any; the error.
    UPDATE: none; learning rate, momentum, weight decay, factor of the gradient, Nesterov. Then as
        FORGET.
    FORGET: none. Gradients, and inputs that no backward pass has reached.
    GIVE: none; answered with the block and its momentum.
    RESET: none. The worker drops its blocks and answers EMPTY.
    END: none.
    UPDATE_ONE: whether inputs and errors follow that replace those held; as UPDATE, for one layer.
    """

    HOLD = 0
    FORWARD = 1
    BACKWARD = 2
    UPDATE = 3
    FORGET = 4
    GIVE = 5
    RESET = 6
    END = 7
    UPDATE_ONE = 8


class Reply(IntEnum):
    """RESULT: its tensors follow. SKIPPED: the master had gone on. EMPTY: it needs new blocks."""

    RESULT = 0
    SKIPPED = 1
    EMPTY = 2


def pack(
    numbers: Sequence[int], tensors: Sequence[torch.Tensor], layer: int, number: int
) -> Packet:
    """A message as a packet.

    Args:
        numbers: see the top of this file.
        tensors: of any shape; those that may be written later must be copies.
        layer: index of the layer; -1 is all.
        number: of the request, which its answer repeats.
    """
    text = msgspec.msgpack.encode(([*map(int, numbers)], [[*t.shape] for t in tensors]))
    # Padded, so that the tensors behind it stay aligned.
    head = bytearray(text.rjust(-(-len(text) // 8) * 8, b"\0"))
    flat = (tensor.reshape(-1) for tensor in tensors)
    return Packet((torch.frombuffer(head, dtype=torch.uint8), *flat), "user", number, layer)


def unpack(packet: Packet) -> tuple[list[int], list[torch.Tensor]]:
    """The numbers and tensors that were packed. The tensors belong to the wire."""
    head, *flat = packet.buffers
    numbers, shapes = _HEAD.decode(head.numpy().tobytes().lstrip(b"\0"))
    return numbers, [part.view(shape) for part, shape in zip(flat, shapes, strict=True)]

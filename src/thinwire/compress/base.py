"""What a codec is: a vector in, a packet out, and back."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any

import torch

from thinwire.wire.packet import Packet
from thinwire.wire.staging import on_accelerator


@dataclass(frozen=True, kw_only=True)
class Traits:
    """What a method may assume of a codec.

    Args:
        linear: the codec of a sum is the sum of the codecs, so packets may be added on the way.
        biased: what comes out differs from what went in by more than chance; training with it
            needs `feedback`.
        shared_support: packets of all ranks address the same elements.
        decodes_anywhere: `decode` works where the packet's buffers are, on an accelerator too.
    """

    linear: bool = False
    biased: bool = False
    shared_support: bool = False
    decodes_anywhere: bool = False


class Codec(ABC):
    """A compression scheme: it encodes a tensor as a `Packet`, and decodes the packet again.

    A codec holds only settings. Whatever it must remember between calls, such as error feedback,
    is in a separate state, which `init` creates and only `encode` changes. Keep one state for each
    tensor that you compress, and save it in checkpoints. A subclass defines all four members.

    Example:
        >>> from thinwire.compress import topk
        >>> codec, x = topk(0.5), torch.tensor([3.0, -1.0, -4.0, 1.0])
        >>> state = codec.init(x)
        >>> codec.decode(codec.encode(x, state))
        tensor([ 3.,  0., -4.,  0.])
    """

    @property
    @abstractmethod
    def traits(self) -> Traits:
        """What a method may assume of this codec, such as whether it needs error feedback."""

    @abstractmethod
    def init(self, like: torch.Tensor) -> Any:
        """Return the initial state for tensors with the size, dtype and device of `like`. A codec
        without state returns None."""

    @abstractmethod
    def encode(self, x: torch.Tensor, state: Any) -> Packet:
        """Compress a tensor into a packet.

        Args:
            x: a tensor of any shape, which is not changed. A meta tensor gives a packet of the
                nominal size.
            state: the result of `init`. It is updated only if the call succeeds.
        """

    @abstractmethod
    def decode(self, packet: Packet) -> torch.Tensor:
        """Decompress a packet into a new 1-D tensor. It needs no state, so any rank can do it.

        The tensor is in main memory, or on the meta device for a meta packet. With
        `traits.decodes_anywhere`, it is on the device of the packet's buffers.
        """


def decoded(codec: Codec, packet: Packet, like: torch.Tensor) -> torch.Tensor:
    """What a packet stands for, with the device and dtype of `like`. What crosses to an accelerator
    is the packet where the codec allows it, else the vector."""
    if codec.traits.decodes_anywhere and on_accelerator(like):
        packet = Packet(tuple(buffer.to(like.device) for buffer in packet.buffers), packet.kind)
    return codec.decode(packet).to(like.device).to(like.dtype)

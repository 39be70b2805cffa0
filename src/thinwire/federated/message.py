"""What travels between the server and a client: named vectors and JSON."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import torch

from thinwire.errors import InputError
from thinwire.methods.averaging import Tensors
from thinwire.wire.packet import Packet


@dataclass(frozen=True)
class Message:
    """A job or a reply. Its tensors are 1-D, in main memory, and never written again."""

    tensors: dict[str, torch.Tensor]
    info: dict[str, Any]

    def to_packet(self) -> Packet:
        """The message for a `Comm`; tensors are not copied."""
        head = json.dumps([list(self.tensors), self.info], separators=(",", ":"))
        encoded = torch.frombuffer(bytearray(head.encode()), dtype=torch.uint8)
        return Packet((encoded, *self.tensors.values()))

    @staticmethod
    def from_packet(packet: Packet) -> Message:
        """The inverse of `to_packet`."""
        head = packet.buffers[0].numpy().tobytes()
        names, info = msgspec.json.decode(head, type=tuple[list[str], dict[str, Any]])
        return Message(dict(zip(names, packet.buffers[1:], strict=True)), info)

    @property
    def nbytes(self) -> int:
        """Its size on the wire."""
        return self.to_packet().nbytes

    def to_bytes(self) -> bytes:
        """The message for any other transport."""
        return msgspec.msgpack.encode(self.to_packet().frames())

    @staticmethod
    def from_bytes(data: bytes) -> Message:
        """The inverse of `to_bytes`; raises `InputError` for anything else."""
        try:
            frames = msgspec.msgpack.decode(data, type=list[bytearray])
            return Message.from_packet(Packet.from_frames([memoryview(x) for x in frames]))
        except (msgspec.DecodeError, ValueError, IndexError, TypeError) as error:
            raise InputError(f"not a federated message: {error}") from None


def numbered(prefix: str, tensors: Sequence[torch.Tensor]) -> dict[str, torch.Tensor]:
    """Names for a sequence of tensors."""
    return {f"{prefix}.{i}": x for i, x in enumerate(tensors)}


def group(prefix: str, tensors: Mapping[str, torch.Tensor]) -> Tensors:
    """The sequence that `numbered` named; empty if it is absent."""
    found: list[torch.Tensor] = []
    while (name := f"{prefix}.{len(found)}") in tensors:
        found.append(tensors[name])
    return tuple(found)

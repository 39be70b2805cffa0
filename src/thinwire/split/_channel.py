"""The messages between the ranks of a split model.

All messages of two ranks form one queue, and each says what it is. So a rank whose script has taken
another way than the others' learns that from the next message, and doesn't wait for ever.
"""

from __future__ import annotations

import io
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
import torch

from thinwire._base.torch_internals import tree_leaves, tree_map_only
from thinwire.errors import InputError
from thinwire.wire import Comm, Packet

_TAG = "split"
_CHUNK, _WINDOW = 4 << 20, 32 << 20
"""Bytes of a message of `send_all`, and of those that may be on their way."""
_SMALL = 1 << 20

_DOING = {
    "hidden": "a forward pass",
    "gradient": "a backward pass",
    "outputs": "a forward pass without gradients",
    "evaluated": "evaluation",
    "norm": "the gradient's norm",
    "trained": "the optimizer's step",
    "tied": "the optimizer's step",
    "step": "the optimizer's step",
    "overflow": "the optimizer's step",
    "end": "the end of its script",
}


class Message(NamedTuple):
    """What a rank has posted; the tensors are in main memory."""

    kind: str
    facts: Any
    tensors: list[torch.Tensor]


class Channel:
    """One rank's messages.

    Attributes:
        comm: its endpoint.
        leading: whether this is rank 0 and the others do what it asks for, also those whose script
            has ended.
        waited: seconds spent in waits.
    """

    def __init__(self, comm: Comm):
        self.comm = comm
        self.rank, self.size = comm.rank, comm.size
        self.others = [rank for rank in range(comm.size) if rank != comm.rank]
        self.leading = False
        self.waited = 0.0
        self._ended: set[int] = set()

    def post(
        self, dst: int, kind: str, facts: Any = None, tensors: Sequence[torch.Tensor] = ()
    ) -> None:
        """Send plain values and copies of tensors."""
        head = msgspec.msgpack.encode([kind, facts, [list(x.shape) for x in tensors]])
        self.comm.post(dst, Packet.of(tensor_of(head), *tensors), _TAG)

    def post_all(self, kind: str, facts: Any = None, tensors: Sequence[torch.Tensor] = ()) -> None:
        """As `post`, to all other ranks."""
        for rank in self.others:
            self.post(rank, kind, facts, tensors)

    def wait(self, src: int, *kinds: str) -> Message:
        """The next message of a rank.

        Raises:
            InputError: it is of none of these kinds.
        """
        message = Message("end", None, [])
        if src not in self._ended or self.leading:
            message = self._next(src)
            if message.kind == "end":
                self._ended.add(src)
                message = self._next(src) if self.leading else message
        if message.kind not in kinds:
            there = message.facts[0] if message.kind == "lead" else message.kind
            raise self.apart(kinds[0], src, there)
        return message

    def _next(self, src: int) -> Message:
        began = self.comm.now()
        packet = self.comm.wait(src, _TAG).packet
        self.waited += self.comm.now() - began
        assert packet is not None
        head, *flat = packet.buffers
        kind, facts, shapes = msgspec.msgpack.decode(head.numpy().tobytes())
        # Copies are aligned as one process's tensors are, on which the last bits of sums depend.
        return Message(kind, facts, [x.view(s).clone() for x, s in zip(flat, shapes, strict=True)])

    def apart(self, here: str, rank: int, there: str) -> InputError:
        """The error for two ranks that do different things."""
        return InputError(
            f"rank {self.rank} is at {_DOING.get(here, here)}, but rank {rank} is at "
            f"{_DOING.get(there, there)}. Each rank holds a part of the split model, so all ranks "
            "must make the same calls of it, in the same order. Only at the end of the script may "
            "rank 0 generate or save alone"
        )

    def share(
        self, kind: str, facts: Any = None, tensors: Sequence[torch.Tensor] = ()
    ) -> list[Message]:
        """Every rank's message, by rank; all ranks call. Blocks."""
        self.post_all(kind, facts, tensors)
        own = Message(kind, facts, [x.cpu() for x in tensors])
        return [own if rank == self.rank else self.wait(rank, kind) for rank in range(self.size)]

    def compare(self, kind: str, settings: Mapping[str, Any]) -> None:
        """Hold the ranks to equal values of the settings that they have in common. Blocks.

        Raises:
            InputError: on all ranks; names the first setting that differs.
        """
        own = {key: str(value) for key, value in settings.items()}
        first, *others = (each.facts for each in self.share(kind, own))
        for rank, theirs in enumerate(others, start=1):
            for key, value in first.items():
                if theirs.get(key, value) != value:
                    raise InputError(
                        f"the ranks differ in {key}: {value} on rank 0, {theirs[key]} on rank "
                        f"{rank}. Start all ranks with the same model and arguments"
                    )

    def of_rank_0(self, kind: str, facts: Any) -> Any:
        """Rank 0's value; all ranks call. Blocks the others."""
        if self.rank:
            return self.wait(0, kind).facts
        self.post_all(kind, facts)
        return facts

    def send_all(self, dst: int, values: Iterable[Any]) -> None:
        """Send values that `torch.load` takes, of any size, as fast as they are taken. Blocks."""
        sizes: deque[int] = deque()

        def send(data: torch.Tensor) -> None:
            self.post(dst, "data", None, [data])
            sizes.append(data.nbytes)
            while sum(sizes) > _WINDOW:
                self.wait(dst, "taken")
                sizes.popleft()

        for value in values:
            outline = io.BytesIO()
            torch.save(tree_map_only(torch.Tensor, _outline_of, value), outline)
            send(tensor_of(outline.getvalue()))
            for x in tree_leaves(value):
                if isinstance(x, torch.Tensor) and x.nbytes > _SMALL:
                    for chunk in _bytes_of(x.detach().contiguous()).split(_CHUNK):
                        send(chunk)
        self.post(dst, "no more data")
        for _ in sizes:
            self.wait(dst, "taken")

    def receive_all(
        self, src: int, allocate: Callable[[torch.Tensor], torch.Tensor] | None = None
    ) -> Iterator[Any]:
        """The values of `send_all`. Blocks.

        Args:
            src: the rank that sends them.
            allocate: gives the memory for a large tensor like this one; by default main memory.
        """

        def filled(x: torch.Tensor) -> torch.Tensor:
            if x.is_meta:
                x = allocate(x) if allocate else torch.empty_like(x, device="cpu")
                for chunk in _bytes_of(x).split(_CHUNK):
                    chunk.copy_(self.wait(src, "data").tensors[0])
                    self.post(src, "taken")
            return x

        while (message := self.wait(src, "data", "no more data")).tensors:
            self.post(src, "taken")
            outline = io.BytesIO(message.tensors[0].numpy().tobytes())
            yield tree_map_only(torch.Tensor, filled, torch.load(outline, weights_only=True))


def tensor_of(data: bytes) -> torch.Tensor:
    """Bytes, at least one, as a tensor."""
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _outline_of(x: torch.Tensor) -> torch.Tensor:
    if x.nbytes > _SMALL:
        return torch.empty(x.shape, dtype=x.dtype, device="meta")
    return x.detach().to("cpu", copy=True)  # a view would bring its whole storage along


def _bytes_of(x: torch.Tensor) -> torch.Tensor:
    return x.view(-1).view(torch.uint8)

"""The messages between the ranks of a split model.

All messages of two ranks form one queue, and each says what it is. So a rank whose script has taken
another way than the others' learns that from the next message, and doesn't wait for ever.

Rank 0 may interrupt that queue with a call that it leads (see `_leading.py`). It posts a marker,
and each rank passes the marker on to the others, as in Chandy and Lamport's snapshots. A rank meets
the marker when it has used up all earlier messages, so it can't be behind rank 0. The messages of
the call have a queue of their own, since the first one may hold batches of ranks that are ahead.
"""

from __future__ import annotations

import contextlib
import io
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
import torch

from thinwire._base.torch_internals import tree_leaves, tree_map_only
from thinwire.errors import InputError, ThinwireError, WorkerFailedError
from thinwire.wire import Comm, Packet, Tag

_TAG = "split"
_CHUNK, _WINDOW = 4 << 20, 32 << 20
"""Bytes of a message of `send_all`, and of those that may be on their way."""
_SMALL = 1 << 20

_DOING = {
    "hidden": "a forward pass",
    "gradient": "a backward pass",
    "outputs": "a forward pass without gradients",
    "random state": "the loading or resizing of a model",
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


class Call(NamedTuple):
    """A call that rank 0 leads: its name, what tells it from others of that name, and its model."""

    what: str
    key: str
    model: int


class Channel:
    """One rank's messages.

    Args:
        comm: this rank's endpoint.
        answer: follows a call of rank 0 that this rank's script doesn't make.

    Attributes:
        waited: seconds spent in waits.
        call: the name of the outermost call that this rank leads.
        others_left: whether the other ranks are done with the batch that this one computes.
        interrupted: whether an error or its end has left this rank unable to take part in calls.
    """

    def __init__(self, comm: Comm, answer: Callable[[Call], None] = lambda call: None):
        self.comm, self._answer = comm, answer
        self.rank, self.size = comm.rank, comm.size
        self.others = [rank for rank in range(comm.size) if rank != comm.rank]
        self.waited, self.call = 0.0, ""
        self.others_left = self.interrupted = False
        self._tag: Tag = _TAG
        self._num_calls = 0
        self._num_joined = [0] * comm.size
        self._ends: dict[int, Message] = {}

    @property
    def in_call(self) -> bool:
        """Whether this rank is inside a call that rank 0 leads."""
        return self._tag != _TAG

    @property
    def leading(self) -> bool:
        """Whether this is rank 0, and the others do what it asks for."""
        return self.in_call and self.rank == 0

    @property
    def following(self) -> bool:
        """Whether this rank does what rank 0 asks for."""
        return self.in_call and self.rank != 0

    def post(
        self, dst: int, kind: str, facts: Any = None, tensors: Sequence[torch.Tensor] = ()
    ) -> None:
        """Send plain values and copies of tensors."""
        head = msgspec.msgpack.encode([kind, facts, [list(x.shape) for x in tensors]])
        self.comm.post(dst, Packet.of(tensor_of(head), *tensors), self._tag)

    def post_all(self, kind: str, facts: Any = None, tensors: Sequence[torch.Tensor] = ()) -> None:
        """As `post`, to all other ranks."""
        for rank in self.others:
            self.post(rank, kind, facts, tensors)

    def wait(self, src: int, *kinds: str) -> Message:
        """The next message of a rank. Meanwhile, this rank follows the calls that rank 0 leads.

        Raises:
            InputError: it is of none of these kinds.
            WorkerFailedError: that rank's script has raised an error.
        """
        message = self._next_own(src, None)
        if message.kind not in kinds:
            raise self._unexpected(kinds[0], src, message)
        return message

    def _next_own(self, src: int, joining: Call | None) -> Message:
        """The next message that is meant for this rank's script, or the marker of `joining`."""
        while self.in_call or src not in self._ends:
            message = self._next(src)
            if message.kind == "end":
                self._ends[src] = message
            elif message.kind == "call":
                number, *call = message.facts
                if number > self._num_calls:  # else another rank has passed it on before
                    self._num_calls = number
                    for rank in self.others[1:]:
                        self.post(rank, "call", message.facts)
                    if Call(*call) == joining:
                        return message
                    with self._following(joined=False):
                        self._answer(Call(*call))
            elif message.kind != "joining" or message.facts[0] > self._num_joined[src]:
                return message
        return self._ends[src]

    @contextlib.contextmanager
    def lead(self, call: Call) -> Iterator[list[int]]:
        """Within, rank 0 leads a call. Gives the ranks whose scripts make it, too. Blocks."""
        self._num_calls += 1
        self.post_all("call", [self._num_calls, *call])
        self._tag, self.call = (_TAG, self._num_calls), call.what
        try:
            joined = [rank for rank in self.others if self.wait(rank, "joined").facts]
            for rank in joined:
                self._num_joined[rank] += 1
            yield joined
        finally:
            self._tag, self.call = _TAG, ""

    @contextlib.contextmanager
    def join(self, call: Call) -> Iterator[None]:
        """Within, this rank follows a call that its own script makes, too. Blocks."""
        self._num_joined[self.rank] += 1
        # If rank 0 waits for something else of this rank, it learns here why that won't come.
        self.post(0, "joining", [self._num_joined[self.rank], call.what])
        message = self._next_own(0, call)
        if message.kind != "call":
            raise self._unexpected(call.what, 0, message)
        with self._following(joined=True):
            yield

    @contextlib.contextmanager
    def _following(self, joined: bool) -> Iterator[None]:
        self._tag, self.interrupted = (_TAG, self._num_calls), True
        try:
            self.post(0, "joined", joined)
            yield
            self.interrupted = False
        finally:
            self._tag = _TAG

    def _unexpected(self, here: str, rank: int, message: Message) -> ThinwireError:
        if message.kind == "end" and message.facts:
            return WorkerFailedError(rank, f"rank {rank} has failed: {message.facts}")
        there = message.facts[1] if message.kind == "joining" else message.kind
        return self.apart(here, rank, there)

    def _next(self, src: int) -> Message:
        began = self.comm.now()
        packet = self.comm.wait(src, self._tag).packet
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
            "must make the same calls of it, with the same inputs and in the same order. Only rank "
            "0 may generate, evaluate a batch or save alone"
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
        return self.of_rank(0, kind, facts)

    def of_rank(self, src: int, kind: str, facts: Any) -> Any:
        """One rank's value; all ranks call. Blocks the others."""
        if self.rank != src:
            return self.wait(src, kind).facts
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

"""What the first host and a joiner say to each other.

    first host                          joiner
    Offer                         →
                                  ←     Accepted, or Failed
    Work, and then Buckets        →
                                  ←     Buckets, and then Done or Failed
    Resume, for a backward pass   →
                                  ←     Buckets, and then Done or Failed
    Sums, during either pass      ↔     Sums
    Weights, and then Buckets     →
    Cancel, Note, Status, Goodbye →

Each request expects one type of reply: `Accepted`, `Done`, or a subclass of `Done` that stands
beside its task. `unpack_reply` decodes a joiner's frame against that type.

A frame has the size of its head in four bytes, the head in MessagePack, and the tensors' bytes.
A joiner sends only tensors and plain values. The first host's fields of type `bytes` are pickles,
since a joiner runs the first host's code anyway.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from types import GenericAlias
from typing import Annotated, Any, Literal

import msgspec
import torch

from thinwire.share._errors import MalformedError
from thinwire.share._memory.copies import staged
from thinwire.share._script.trees import as_bytes
from thinwire.share._settings import BITS
from thinwire.share._transport.link import ALIGNMENT, Scattered

Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 40)]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]
_Line = Annotated[str, msgspec.Meta(max_length=1000)]

NormUse = tuple[int, int]
"""One use of a batch norm: its number in the call, and the layer's among the model's modules."""

_DTYPES = {
    str(dtype): dtype
    for name, dtype in vars(torch).items()
    if isinstance(dtype, torch.dtype) and not name.startswith(("q", "bit"))
}


class Message(msgspec.Struct, tag=True, kw_only=True):
    """The head of a frame. All messages of one request have its number."""

    request: Count = 0


class Offer(Message, kw_only=True):
    """Asks for a model of this structure, which later messages call by its number.

    Attributes:
        trainer_class: The name of the class of the model's Trainer, if it has one.
        has_new_layers: Whether the same model has trained with another structure before.
        chunking: The model's `chunking_of`.
        num_gpus: The number of GPUs by which its Trainer scales losses, and at least 1.
    """

    model: int
    structure: str
    in_trainer: bool
    gone: list[int]
    trainer_class: str = ""
    has_new_layers: bool = False
    chunking: tuple[int, int] = (1, 0)
    num_gpus: int = 1


class Work(Message, kw_only=True):
    """A task. The frame has the tensors of `changes`, and then those of `task`.

    Attributes:
        changes: What has changed in the model, apart from the trained weights.
        has_weights: Whether the buckets of the weights follow.
        predicted: Whether to compute with the last weights, moved on along their last change.
        released: Earlier tasks that will not be resumed.
        is_exact: Whether gradients travel in 32 bits, whatever the task says for other joiners.
        full_bucket: The values from which a bucket is full, unless that is the usual number.
    """

    model: int
    changes: bytes
    num_changed: int
    task: bytes
    has_weights: bool
    predicted: bool
    released: list[int]
    is_exact: bool = False
    full_bucket: int | None = None


class Weights(Message, kw_only=True):
    """The buckets of a model's weights follow, without a task."""

    model: int


class Resume(Message, kw_only=True):
    """Lets the task of an earlier request go on. The frame has the tensors of `value`."""

    task: int
    value: bytes


class Bucket(Message, kw_only=True):
    """Some layers' weights or gradients. A later bucket of the same index replaces this one.

    Attributes:
        predicted: Whether the weights also move on along their last change.
        unused: The positions in the bucket of the parameters that have no gradient.
    """

    index: Count
    bits: int
    predicted: bool = False
    unused: list[Count] = []

    def __post_init__(self) -> None:
        if self.bits not in BITS:
            raise ValueError(f"{self.bits} bits")


class Sums(Message, kw_only=True):
    """One use of batch norm. The frame has a joiner's sums, or those of all other hosts."""

    use: tuple[Count, Count]


class Cancel(Message, kw_only=True):
    """The first host has taken this request over."""


class Note(Message, kw_only=True):
    """A line for the joiner's user."""

    text: str


class Status(Message, kw_only=True):
    """The state of the run, for the joiner's user.

    Attributes:
        name: What the run calls the joiner.
        first: The first host's name.
        part: The joiner's part of the last passes.
        text: How far the run is, and what it has gained.
    """

    name: str
    first: str
    part: float
    text: str


class Goodbye(Message, kw_only=True):
    """The run is over."""


class Accepted(Message, kw_only=True):
    """The joiner has the model. The frame has the digests of the tensors that are named here."""

    device: _Line
    tensors: list[str]


class Trying(Message, kw_only=True):
    """The cut that a joiner tries now. If the joiner dies, the first host knows what did it."""

    cut: Count | None


class Done(Message, kw_only=True):
    """A stage of a task is over. A stage that has a result replies with a subclass.

    Attributes:
        seconds: The time of computing, without the waits for weights.
        rate: The bytes per second at which the joiner receives.
        awaits_weights: Whether the joiner needs all weights before it begins a task.
        has_printed: Whether the script's code has printed on the joiner in this stage.
    """

    seconds: _Seconds
    rate: Annotated[float, msgspec.Meta(ge=1)] = math.inf
    awaits_weights: bool = False
    has_printed: bool = False


class Failed(Message, kw_only=True):
    """A request has no result. After the cause "fatal", the joiner starts its script again.

    With the cause "writes", the text is the name of a file or a tracker.
    """

    cause: Literal[
        "model",
        "memory",
        "overflow",
        "effects",
        "writes",
        "undividable",
        "inconclusive",
        "cancelled",
        "fatal",
        "error",
    ]
    text: _Line = ""
    advice: _Line = ""


_Layouts = list[tuple[str, Annotated[list[Count], msgspec.Meta(max_length=16)]]]

FROM_FIRST = msgspec.msgpack.Decoder(
    tuple[
        Offer | Work | Weights | Resume | Bucket | Sums | Cancel | Note | Status | Goodbye, _Layouts
    ]
)


class _Addressed(msgspec.Struct):
    """Any message, of which only the number of its request is read."""

    request: int = 0


_ADDRESS = msgspec.msgpack.Decoder(tuple[_Addressed, msgspec.Raw])


def pack(message: Message, tensors: Sequence[torch.Tensor] = ()) -> list[bytes | memoryview]:
    """A frame's buffers. They share the memory of contiguous tensors that are on the host."""
    head = msgspec.msgpack.encode((message, [(str(x.dtype), list(x.shape)) for x in tensors]))
    buffers: list[bytes | memoryview] = [len(head).to_bytes(4) + head]
    for tensor in tensors:
        plain = tensor.detach()
        on_host = plain if plain.is_cpu else staged([plain]).get(0, plain).cpu()
        buffers.append(bytes(-len(buffers[-1]) % ALIGNMENT))
        buffers.append(as_bytes(on_host).numpy().data)
    return buffers


def unpack(frame: bytearray, decoder: msgspec.msgpack.Decoder) -> tuple[Any, list[torch.Tensor]]:
    """The message and its tensors, which share the frame's memory.

    Raises:
        MalformedError: The frame is no message of this decoder.
    """
    end = 4 + int.from_bytes(frame[:4])
    outside = frame.outside if isinstance(frame, Scattered) else {}
    tensors = []
    with _as_malformed():
        message, layouts = decoder.decode(memoryview(frame)[4:end])
        for name, shape in layouts:
            start = end + -end % ALIGNMENT
            size = math.prod(shape) * _DTYPES[name].itemsize
            end = start + (Scattered.gap_for(size) if size and start in outside else size)
            if size:
                memory = outside.get(start) or memoryview(frame)[start:end]
                tensors.append(torch.frombuffer(memory, dtype=_DTYPES[name]).view(shape))
            else:
                tensors.append(torch.empty(shape, dtype=_DTYPES[name], device="cpu"))
    if end != len(frame):
        raise MalformedError("a message whose size is not that of its tensors")
    return message, tensors


def unpack_reply(
    frame: bytearray, reply_type_of: Callable[[int], type[Message]]
) -> tuple[Any, list[torch.Tensor]]:
    """A joiner's message and its tensors.

    Args:
        frame: What the joiner has sent.
        reply_type_of: Gives the type of reply that the request of this number expects.

    Raises:
        MalformedError: It is a reply of another type, or its fields don't have their form.
    """
    end = 4 + int.from_bytes(frame[:4])
    with _as_malformed():
        address, _ = _ADDRESS.decode(memoryview(frame)[4:end])
    return unpack(frame, _decoder_for(reply_type_of(address.request)))


@functools.cache
def _decoder_for(reply_type: Any) -> msgspec.msgpack.Decoder:
    replies = Bucket | Sums | Trying | Failed | reply_type
    return msgspec.msgpack.Decoder(GenericAlias(tuple, (replies, _Layouts)))


@contextlib.contextmanager
def _as_malformed() -> Iterator[None]:
    try:
        yield
    except (msgspec.DecodeError, KeyError, ValueError, RuntimeError) as error:
        raise MalformedError(f"a malformed message ({str(error)[:100]})") from None

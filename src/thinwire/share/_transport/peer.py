"""The first host's end of one joiner's connection. Only the script's thread reads from it."""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch

from thinwire._base import log
from thinwire.share import _time
from thinwire.share._errors import MalformedError
from thinwire.share._memory.copies import is_shared
from thinwire.share._transport.link import Link, LinkClosedError, Scattered
from thinwire.share._transport.messages import (
    Accepted,
    Bucket,
    Cancel,
    Done,
    Failed,
    Message,
    NormUse,
    Resume,
    Sums,
    Trying,
    pack,
    unpack_reply,
)
from thinwire.share._transport.shared_link import SharedLink
from thinwire.share._transport.stream import Packet

SILENCE = 3.0
"""Seconds without a sign of life after which a joiner's work is taken over."""

_LONG_TRANSFER = 10.0

HEAD = 1 << 22
"""The bytes that a reply may have beside the expected tensors."""


@dataclass(eq=False)
class Request:
    """Something that a joiner was asked, and what has come of its answer.

    Attributes:
        reply_type: What `reply` is, unless it is a `Failed`. Any other reply is malformed.
        room: The bytes that the answer may still have.
        sent_before: The bytes that the link had sent when it began.
        sums: Those of batch norm that have yet to be read.
        cut: In a check, the cut that the joiner tries now.
        is_background: Whether the script goes on meanwhile, so that a task may queue behind it.
        abandoned: Whether the first host no longer waits for the result.
        on_late: Called if the answer comes after that. Only set if the joiner was too slow.
    """

    number: int
    reply_type: type[Message]
    room: int
    began: float
    sent_before: int
    ended: float = math.inf
    reply: Accepted | Done | Failed | None = None
    tensors: list[torch.Tensor] = field(default_factory=list)
    packets: dict[int, Packet] = field(default_factory=dict)
    sums: deque[tuple[NormUse, torch.Tensor]] = field(default_factory=deque)
    cut: int | None = None
    is_background: bool = False
    abandoned: bool = False
    on_late: Callable[[Request], object] | None = None


class Peer:
    """One connection of a joiner. A joiner that comes back gets a new one.

    Attributes:
        serial: Stands for this connection without keeping it alive.
        gone: Why the connection is over; empty while it lasts.
        released: The calls whose graphs the joiner may free. A finalizer may append at any time.
        down_rate: The bytes per second at which the joiner has received.
        awaits_weights: That of its last `Done`.
        has_gpu_here: Whether the first host computes on a GPU, to which replies are copied anyway.
    """

    def __init__(self, name: str, link: Link | SharedLink):
        self.name = name
        self.serial = object()
        self.link = link
        self.gone = ""
        self.awaits_weights = False
        self.has_gpu_here = False
        self.released: deque[int] = deque()
        self.down_rate = math.inf
        self.last_request: Request | None = None
        self._numbers = itertools.count(1)
        self._open: dict[int, Request] = {}

    @property
    def is_local(self) -> bool:
        """Whether tensors go through shared memory. That is known from its first answer on."""
        return isinstance(self.link, SharedLink) and self.link.is_sharing

    @property
    def is_busy(self) -> bool:
        """Whether it has yet to answer a request."""
        return bool(self._open)

    @property
    def is_silent(self) -> bool:
        """Whether it has left, sleeps or can't be reached."""
        return bool(self.gone) or _time.now() - self.link.heard > SILENCE

    @property
    def is_free(self) -> bool:
        """Whether it could begin a task now, or after the backward passes of its whole calls."""
        is_idle = all(x.is_background and not x.abandoned for x in self._open.values())
        return is_idle and not self.is_silent

    @property
    def is_late(self) -> bool:
        """Whether it still works on something that was taken over."""
        return any(request.on_late for request in self._open.values())

    @property
    def abandoned(self) -> list[Request]:
        """The requests that it has yet to answer, although the answers won't count."""
        return [request for request in self._open.values() if request.abandoned]

    @property
    def rate(self) -> float:
        """The bytes per second of the link's slower direction."""
        return min(self.down_rate, self.link.rate)

    @property
    def seconds_queued(self) -> float:
        """The least time that the waiting bytes still need. 0 until a long transfer shows it."""
        request = next(iter(self._open.values()), None)
        if request is None or self.is_silent:
            return 0.0
        seconds = _time.now() - request.began
        sent = self.link.bytes_sent - request.sent_before
        return self.link.backlog * seconds / sent if sent and seconds > _LONG_TRANSFER else 0.0

    def ask(
        self,
        message: Message,
        tensors: Sequence[torch.Tensor],
        size: int,
        reply_type: type[Message] = Done,
    ) -> Request:
        """Send a request whose answer has tensors of so many bytes at most."""
        message.request = next(self._numbers)
        frame = pack(message, tensors)
        request = Request(
            message.request, reply_type, size + HEAD, _time.now(), self.link.bytes_sent
        )
        self._open[request.number] = self.last_request = request
        self.link.limit = max(self.link.limit, request.room)
        self.link.post(*frame)
        return request

    def resume(
        self,
        task: int,
        value: tuple[bytes, list[torch.Tensor]],
        size: int,
        reply_type: type[Done] = Done,
    ) -> Request:
        """As `ask`, for the task of an earlier request. `value` is what `dump` has made."""
        return self.ask(Resume(task=task, value=value[0]), value[1], size, reply_type)

    def tell(self, message: Message) -> None:
        """Send a message that has no answer."""
        self.link.post(*pack(message))

    def give_sums(self, request: Request, use: NormUse, sums: torch.Tensor) -> None:
        """Send the other hosts' sums, and make room for the joiner's own."""
        frame = pack(Sums(request=request.number, use=use), [sums])
        request.room += sum(map(len, frame))
        self.link.post(*frame)

    def wait(self, request: Request, until: float, or_sums: bool = False) -> bool:
        """Whether the answer has come by this time. Gives up early on a silent joiner. Blocks."""
        self.read()
        # After this machine's own sleep, the link needs a moment to hear the joiner again.
        earliest = min(until, _time.now() + 0.05)
        while request.reply is None and not self.gone and (now := _time.now()) < until:
            if (self.is_silent and now > earliest) or (or_sums and request.sums):
                break
            self.read(min(0.1, until - now))
        return request.reply is not None

    def abandon(self, request: Request) -> None:
        """Nothing of this request's answer will count."""
        request.abandoned = True
        request.packets.clear()
        if request.reply is None:
            self.tell(Cancel(request=request.number))

    def read(self, timeout: float = 0.0) -> None:
        """Sort what has come into the requests, after waiting so long for the first frame."""
        try:
            while not self.gone and (frame := self.link.receive(timeout)):
                timeout = 0.0
                self._sort(frame.data, frame.arrived)
        except LinkClosedError as error:
            self.gone = str(error)
        except MalformedError as error:
            self.dismiss(error)

    def close(self) -> None:
        """End the connection, and let go of its answers, which may lie in the joiner's memory."""
        self.link.close()
        self.last_request = None
        for request in self._open.values():
            request.packets.clear()

    def dismiss(self, error: MalformedError) -> None:
        """End the connection of a joiner that doesn't keep to the protocol."""
        log.survived(f"reading an answer of {self.name}", error)
        self.gone = f"it has sent {error}"
        self.link.close()

    def _reply_type_of(self, number: int) -> type[Message]:
        if number not in self._open:
            raise MalformedError("more than it was asked for")
        return self._open[number].reply_type

    def _sort(self, frame: bytearray, arrived: float) -> None:
        message, tensors = unpack_reply(frame, self._reply_type_of)
        request = self._open[message.request]
        outside = frame.outside.values() if isinstance(frame, Scattered) else ()
        size = len(frame) + sum(len(x) - Scattered.gap_for(len(x)) for x in outside)
        if size > request.room:
            raise MalformedError("more than it was asked for")
        request.room -= size
        if isinstance(message, Bucket):
            if not request.abandoned:
                request.packets[message.index] = (message, tensors)
            return
        if isinstance(message, Trying):
            request.cut = message.cut
            return
        if isinstance(message, Sums):
            if [tensor.dtype for tensor in tensors] != [torch.float64]:
                raise MalformedError("sums of a wrong type")
            request.sums.append((message.use, tensors[0]))
            return
        del self._open[request.number]
        request.reply = message
        if outside and not self.has_gpu_here:  # the script may keep an output, or fork with it
            tensors = [tensor.clone() if is_shared(tensor) else tensor for tensor in tensors]
        request.tensors = tensors
        request.ended = arrived
        if isinstance(message, Done):
            self.down_rate = message.rate
            self.awaits_weights = message.awaits_weights
        if request.abandoned and request.on_late:
            request.on_late(request)

"""A link inside one PC. Its frames' tensors stay in shared memory, and only their places travel.

Such a frame begins with `_MARK`, the size of an `_Envelope` in three bytes, and that envelope. A
frame without the mark passes as it is, so a remote joiner's link may be wrapped too. Each end
greets the other in its first frame, and lends nothing before it has been greeted.

A tensor that doesn't fit the heap passes through a few slots in pieces. The reader clears a slot's
first byte when it has copied the piece out, because the writer's script may not be reading then.
"""

from __future__ import annotations

import ctypes
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from thinwire.share._errors import log_error
from thinwire.share._memory import heap
from thinwire.share._memory.heap import Place
from thinwire.share._memory.partner import Partner, expected
from thinwire.share._transport.link import ALIGNMENT, Frame, Link, LinkClosedError, Scattered

Buffer = bytes | bytearray | memoryview

_MARK = 0xFF
"""No head of a message is so large that its size begins with this byte."""

_SLOT_HEAD = 64
_LOOK_EVERY = 0.0005


class _Greeting(msgspec.Struct):
    """See `Partner` for these fields."""

    token: str
    held: list[int]
    problem: str


class _Envelope(msgspec.Struct, omit_defaults=True):
    """What concerns the shared memory in a frame.

    Attributes:
        returned: The loans that the sender has let go of.
        loans: Each tensor's position in the frame, its loan and its place.
        gathered: The positions of the tensors whose pieces have come before this frame.
        piece: The whole tensor's size, and a slot's loan and place. Such a frame has nothing else.
    """

    greeting: _Greeting | None = None
    returned: list[int] = []
    loans: list[tuple[int, int, Place]] = []
    gathered: list[int] = []
    piece: tuple[int, int, Place] | None = None


_ENVELOPES = msgspec.msgpack.Decoder(_Envelope)


class SharedLink:
    """Has the methods of a `Link`. One thread at a time may post, and one may receive.

    Args:
        link: The connection's.
        partner: On a local joiner, the first host. The first host learns it from the greeting.

    Attributes:
        is_sharing: Whether both ends have agreed to use shared memory.
        problem: Why they don't, if the other end is a local process.
    """

    def __init__(self, link: Link, partner: Partner | None = None):
        self.is_sharing = False
        self.problem = ""
        self._link = link
        self._partner = partner
        self._has_greeted = False
        self._bytes_lent = 0
        self._bytes_borrowed = 0
        self._jobs: deque[Callable[[], object]] = deque()
        self._lock = threading.Lock()
        self._slots: deque[Any] = deque()
        self._gathered: deque[bytearray] = deque()
        self._missing = 0  # the bytes that the last of those still lacks

    def __getattr__(self, name: str) -> Any:
        return getattr(self._link, name)

    @property
    def limit(self) -> float:
        """See `Link`."""
        return self._link.limit

    @limit.setter
    def limit(self, limit: float) -> None:
        self._link.limit = limit

    @property
    def rate(self) -> float:
        """See `Link`. Shared memory has no transfer that could be timed."""
        return math.inf if self.is_sharing else self._link.rate

    @property
    def bytes_sent(self) -> int:
        """With those in shared memory."""
        return self._link.bytes_sent + self._bytes_lent

    @property
    def bytes_received(self) -> int:
        """With those in shared memory."""
        return self._link.bytes_received + self._bytes_borrowed

    def hold(self, wait: Callable[[], object]) -> None:
        """Send later frames only when `wait` has returned, which another thread calls."""
        self._queue(wait)

    def post(self, *buffers: Buffer) -> None:
        """As `Link.post`. Each `memoryview` is a tensor's bytes."""
        if self._partner is None:
            return self._link.post(*buffers)
        if self._link.closed.is_set():
            return
        envelope = _Envelope(returned=self._partner.returned())
        if not self._has_greeted:
            self._has_greeted = True
            partner = self._partner
            envelope.greeting = _Greeting(partner.token, partner.held(), partner.problem)
        inline = self._lend(buffers, envelope) if self.is_sharing else buffers
        if self._jobs:
            self._queue(lambda: self._send(envelope, inline))
        else:
            self._send(envelope, inline)

    def receive(self, timeout: float) -> Frame | None:
        """As `Link.receive`."""
        while frame := self._link.receive(timeout):
            if frame.data[0] != _MARK:
                return frame
            try:
                if (data := self._open(frame.data)) is not None:
                    return Frame(data, frame.arrived)
            except (OSError, ValueError, IndexError, msgspec.DecodeError) as error:
                self._give_up(str(error))
                raise LinkClosedError(f"shared memory has failed: {error}") from None
        return None

    # Sending.

    def _lend(self, buffers: Sequence[Buffer], envelope: _Envelope) -> list[Buffer]:
        """Note the large tensors in the envelope. Returns what is left to send."""
        assert self._partner is not None
        inline: list[Buffer] = []
        position = 0
        for buffer in buffers:
            if isinstance(buffer, memoryview) and len(buffer) >= heap.SMALLEST:
                self._bytes_lent += len(buffer)
                if block := self._in_heap(buffer):
                    envelope.loans.append((position, self._partner.lend(block[0]), block[1]))
                else:
                    envelope.gathered.append(position)
                    self._queue(lambda whole=buffer: self._send_pieces(whole))
                buffer = bytes(Scattered.gap_for(len(buffer)))
            inline.append(buffer)
            position += len(buffer)
        return inline

    def _in_heap(self, buffer: memoryview) -> tuple[object, Place] | None:
        """These bytes in the heap, where they may be already. None if it is full."""
        assert self._partner is not None
        own = self._partner.heap
        if place := own.place_of(_address_of(buffer), len(buffer)):
            return buffer, place
        if (block := own.allocate(len(buffer))) is None:
            return None
        _copy(block, buffer)
        return self._in_heap(block.data)

    def _send(self, envelope: _Envelope, buffers: Sequence[Buffer] = ()) -> None:
        text = msgspec.msgpack.encode(envelope)
        head = bytes([_MARK]) + len(text).to_bytes(3) + text
        self._link.post(head, bytes(-len(head) % ALIGNMENT), *buffers)

    def _send_pieces(self, whole: memoryview) -> None:
        assert self._partner is not None
        for start in range(0, len(whole), heap.PIECE):
            piece = whole[start : start + heap.PIECE]
            if (slot := self._free_slot()) is None:
                return
            slot[0] = 1
            _copy(slot[_SLOT_HEAD:], piece)
            place = self._partner.heap.place_of(_address_of(slot), _SLOT_HEAD + len(piece))
            assert place is not None
            self._send(_Envelope(piece=(len(whole), self._partner.lend(slot), place)))

    def _free_slot(self) -> Any:
        """None once the connection is over. Blocks."""
        assert self._partner is not None
        while len(self._slots) < heap.NUM_SLOTS:
            slot = self._partner.heap.allocate(_SLOT_HEAD + heap.PIECE, is_slot=True)
            if slot is None:
                raise MemoryError("the system has no more memory to give")
            slot[0] = 0
            self._slots.append(slot)
        self._slots.rotate()
        while self._slots[0][0] and not self._link.closed.is_set():
            time.sleep(_LOOK_EVERY)
        return None if self._link.closed.is_set() else self._slots[0]

    def _queue(self, job: Callable[[], object]) -> None:
        with self._lock:
            self._jobs.append(job)
            is_first = len(self._jobs) == 1
        if is_first:
            in_background(self._run_jobs)

    def _run_jobs(self) -> None:
        """A job stays in the queue while it runs, so that no later frame overtakes it."""
        while True:
            try:
                self._jobs[0]()
            except Exception as error:  # the frames behind it would announce what isn't there
                log_error("sending through shared memory", error)
                self._give_up(str(error))
            with self._lock:
                self._jobs.popleft()
                if not self._jobs:
                    return

    def _give_up(self, problem: str) -> None:
        """The joiner connects again, and the connection then carries everything."""
        if self._partner is not None:
            self._partner.problem = problem
        self._link.close()

    # Receiving.

    def _open(self, data: bytearray) -> bytearray | None:
        """A frame without its envelope. None for a piece."""
        end = 4 + int.from_bytes(data[1:4])
        envelope = _ENVELOPES.decode(data[4:end])
        # A copy, since the link's thread may still have a view, which forbids shortening it.
        frame = Scattered(memoryview(data)[end + -end % ALIGNMENT :])
        if envelope.greeting:
            self._meet(envelope.greeting)
        if (partner := self._partner) is None:
            raise ValueError("no local joiner has this connection")
        partner.take_back(envelope.returned)
        if envelope.piece:
            size, number, place = envelope.piece
            return self._gather(size, partner.borrow(number, place))
        frame.outside = {at: partner.borrow(loan, place).data for at, loan, place in envelope.loans}
        frame.outside |= {at: memoryview(self._gathered.popleft()) for at in envelope.gathered}
        self._bytes_borrowed += sum(map(len, frame.outside.values()))
        return frame

    def _meet(self, greeting: _Greeting) -> None:
        self._partner = self._partner or expected.get(greeting.token)
        if self._partner is None:
            return
        self._partner.keep_only(greeting.held)
        self.problem = self._partner.problem or greeting.problem
        self.is_sharing = not self.problem
        if self.is_sharing:
            heap.own = self._partner.heap

    def _gather(self, size: int, slot: Any) -> None:
        if not self._missing:
            if size > self.limit:
                raise ValueError(f"{size:,} bytes at once are more than was expected")
            self._gathered.append(bytearray(size))
            self._missing = size
        _copy(memoryview(self._gathered[-1])[-self._missing :], slot[_SLOT_HEAD:])
        self._missing -= len(slot) - _SLOT_HEAD
        slot[0] = 0


def in_background(work: Callable[[], None]) -> None:
    """Tests with a simulated clock put a plain call in its place."""
    threading.Thread(target=work, name="thinwire-memory", daemon=True).start()


def _address_of(buffer: Any) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


def _copy(target: Any, source: Any) -> None:
    """Unlike an assignment to a slice, this lets other threads run."""
    if len(source) > len(target):
        raise ValueError("a piece is larger than its tensor")
    ctypes.memmove(_address_of(target), _address_of(source), len(source))

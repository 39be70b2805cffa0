"""What one process has lent to another, and has borrowed from it. It outlasts their connections."""

from __future__ import annotations

import itertools
import secrets
import threading
import weakref
from collections import deque
from collections.abc import Collection, Iterable
from typing import Any, Self

import msgspec

from thinwire._base.system.shared_memory import Region
from thinwire.share._memory.heap import Heap, Place, Segment, new_region

expected: dict[str, Partner] = {}
"""On the first host, each local joiner that runs, by its token."""


class Handles(msgspec.Struct, frozen=True):
    """What a local joiner gets at its start.

    Attributes:
        token: A random word by which the first host knows that joiner's connections.
        first: The handle of the region that the first host writes.
        joiner: That of the region which the joiner writes.
    """

    token: str
    first: str
    joiner: str


class Partner:
    """The other process. Each block that crosses is a *loan*, which has a number.

    Args:
        token: See `Handles`.
        heap: This process's.
        region: The one that the other process writes.

    Attributes:
        problem: Why memory can't be shared with it; empty if it can.
    """

    def __init__(self, token: str, heap: Heap, region: Region):
        self.token = token
        self.heap = heap
        self.problem = ""
        self._region: Region | None = region
        self._segments: dict[str, Segment] = {}
        self._numbers = itertools.count()
        self._lent: dict[int, object] = {}
        self._borrowed: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._returned: deque[int] = deque()

    @classmethod
    def first_host(cls, handles: Handles) -> Self:
        """The first host, as a local joiner sees it. Call this before the script starts."""
        own = Region(handles.joiner)
        theirs = Region(handles.first)
        partner = cls(handles.token, Heap(own), theirs)
        try:
            own.adopt()
            theirs.adopt()
        except OSError as error:
            partner.problem = str(error)
        return partner

    def lend(self, block: object) -> int:
        """Keep a block from being used again, until the other process returns this number."""
        number = next(self._numbers)
        self._lent[number] = block
        return number

    def take_back(self, numbers: Iterable[int]) -> None:
        """The other process has let go of these loans."""
        for number in numbers:
            self._lent.pop(number, None)

    def keep_only(self, held: Collection[int]) -> None:
        """The other process has only these loans. The rest were lost with a connection."""
        self.take_back(set(self._lent).difference(held))

    def borrow(self, number: int, place: Place) -> Any:
        """A block of the other process as a NumPy array. Raises an OSError or a ValueError."""
        segments = self._segments  # first, since another thread may call `release`
        if (region := self._region) is None:
            raise OSError("its process has ended")
        if place.key not in segments:
            segments[place.key] = Segment(place.key, region.map(place.key, place.segment_size))
        block = segments[place.key].block(place.start, place.size)
        self._borrowed[number] = block
        weakref.finalize(block, self._returned.append, number).atexit = False
        return block

    def release(self) -> None:
        """The other process has ended. Its memory is freed with the last block that is in use."""
        self.keep_only(())
        self._region = None
        self._segments = {}

    def held(self) -> list[int]:
        """The loans that this process still uses."""
        return list(self._borrowed)

    def returned(self) -> list[int]:
        """The loans that this process has let go of since the last call."""
        return [self._returned.popleft() for _ in range(len(self._returned))]


class Lender:
    """The first host's heap, which all its local joiners read."""

    def __init__(self) -> None:
        self._heap: Heap | None = None
        self._lock = threading.Lock()

    def expect(self) -> Handles:
        """Prepare for a joiner's new process. Any thread may. Raises an OSError."""
        with self._lock:
            self._heap = self._heap or Heap(new_region())
        region = new_region()
        token = secrets.token_hex(16)
        expected[token] = Partner(token, self._heap, region)
        return Handles(token, self._heap.region.handle, region.handle)


def describe_fallback(name: str, problem: str) -> str:
    """The line for a local joiner that has no shared memory."""
    return (
        f"{name} gets no shared memory ({problem}), so its tensors go through the connection, "
        "which is slower"
    )


def forget(handles: Handles) -> None:
    """A joiner's process has ended, so it reads nothing any more."""
    if partner := expected.pop(handles.token, None):
        partner.release()

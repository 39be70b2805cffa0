"""The blocks of shared memory that this process writes. Nothing here needs torch."""

from __future__ import annotations

import bisect
import ctypes
import mmap
import threading
import weakref
from collections import deque
from typing import Any

import msgspec

from thinwire._base.system.memory import memory_facts
from thinwire._base.system.shared_memory import GRANULE, Region

SMALLEST = 1 << 14
"""The bytes from which a tensor goes through shared memory. A smaller one is cheaper to send."""

PIECE = 1 << 22
NUM_SLOTS = 4
"""What doesn't fit the heap passes through so many blocks of that size, in turn."""

_ALIGNMENT = 256
_FIRST_SEGMENT = 1 << 24
_USUAL_SEGMENT = 1 << 27
_RESERVE = 1 << 28
"""Bytes beyond the bound, for the slots of all links."""

_segments: weakref.WeakValueDictionary[int, Segment] = weakref.WeakValueDictionary()

own: Heap | None = None
"""This process's heap, once another process reads it."""


def segments() -> list[Segment]:
    """All that this process has mapped, also those of other processes."""
    references = _segments.valuerefs()  # a copy, since another thread may map one meanwhile
    return [segment for reference in references if (segment := reference())]


def default_bound() -> int:
    """The most bytes of one process's heap. The first host needs at least twice the weights."""
    return memory_facts()[0] // 8


def new_region() -> Region:
    """Memory for one process's heap. Raises an OSError."""
    return Region.create(default_bound() + _RESERVE)


class Place(msgspec.Struct, array_like=True, frozen=True):
    """Where some bytes lie in a region."""

    key: str
    segment_size: int
    start: int
    size: int


class Segment:
    """One mapping of a region.

    Attributes:
        is_offered: Whether it has had its turn to be page-locked for a GPU.
        is_locked: Whether the driver has done so.
    """

    def __init__(self, key: str, memory: mmap.mmap):
        self.key = key
        self.memory = memory
        self.size = len(memory)
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        self.is_offered = False
        self.is_locked = False
        _segments[self.address] = self

    def block(self, start: int, size: int) -> Any:
        """A NumPy array of these bytes. It lives for as long as any view or tensor of it does."""
        import numpy as np

        block = np.frombuffer(self.memory, np.uint8, size, start)
        weakref.finalize(block, id, self).atexit = False  # so the pages stay locked meanwhile
        return block

    def holds(self, address: int) -> bool:
        """Whether this address of the process lies in it."""
        return self.address <= address < self.address + self.size


class Heap:
    """Gives out blocks, and takes each back when nothing refers to it. Any thread may use it.

    It grows as far as it is used. The lowest gap that fits comes first, so the same few pages serve
    in every step.
    """

    def __init__(self, region: Region):
        self.region = region
        self._bound = default_bound()
        self._gaps: dict[Segment, list[tuple[int, int]]] = {}  # each one's start and end, in order
        self._freed: deque[tuple[Segment, int, int]] = deque()  # finalizers may not take the lock
        self._lock = threading.Lock()

    @property
    def size(self) -> int:
        """The bytes that it has taken from the system."""
        return self.region.size

    def allocate(self, size: int, is_slot: bool = False) -> Any:
        """A NumPy array of so many bytes, or None if the heap is full."""
        rounded = size + -size % _ALIGNMENT
        with self._lock:
            while self._freed:
                self._give_back(*self._freed.popleft())
            spot = self._take(rounded)
            if spot is None and self._grow(rounded, is_slot):
                spot = self._take(rounded)
        if spot is None:
            return None
        segment, start = spot
        block = segment.block(start, size)
        weakref.finalize(
            block, self._freed.append, (segment, start, start + rounded)
        ).atexit = False
        return block

    def place_of(self, address: int, size: int) -> Place | None:
        """None for memory that isn't the heap's."""
        for segment in list(self._gaps):
            if segment.holds(address):
                return Place(segment.key, segment.size, address - segment.address, size)
        return None

    def _take(self, size: int) -> tuple[Segment, int] | None:
        for segment, gaps in self._gaps.items():
            for index, (start, end) in enumerate(gaps):
                if end - start >= size:
                    gaps[index : index + 1] = [(start + size, end)] if end - start > size else []
                    return segment, start
        return None

    def _give_back(self, segment: Segment, start: int, end: int) -> None:
        gaps = self._gaps[segment]
        index = bisect.bisect(gaps, (start, end))
        if index < len(gaps) and gaps[index][0] == end:
            end = gaps.pop(index)[1]
        if index and gaps[index - 1][1] == start:
            index -= 1
            start = gaps.pop(index)[0]
        gaps.insert(index, (start, end))

    def _grow(self, needed: int, is_slot: bool) -> bool:
        needed += -needed % GRANULE
        room = self._bound + (_RESERVE if is_slot else 0) - self.size
        if not is_slot:  # Linux refuses no `memfd`, and kills a process when the memory runs out
            room = min(room, memory_facts()[1] // 2)
        room -= room % GRANULE
        if needed > room:
            return False
        # Batches differ in size, so a segment that only just holds this one would soon be useless.
        wanted = max(needed + needed // 4, _FIRST_SEGMENT, min(self.size, _USUAL_SEGMENT))
        size = needed if is_slot else min(room, wanted + -wanted % GRANULE)
        try:
            segment = Segment(*self.region.grow(size))
        except (OSError, ValueError):
            self._bound = min(self._bound, self.size)
            return False
        self._gaps[segment] = [(0, size)]
        return True

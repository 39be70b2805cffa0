"""An address of the real wire."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from thinwire.wire._loop import Waiter
from thinwire.wire.base import ANY
from thinwire.wire.meter import Meter
from thinwire.wire.packet import Packet


class Endpoint:
    """An address in this process: what has arrived there and who waits for what.

    Attributes:
        boxes: by key (the tag as it travels), in the order of arrival.
        waiters: by key.
        departures: endpoints whose departure no wait for anyone has reported yet (elastic).
        needs: see `Comm.depend_on`.
        tasks: keys of running tasks.
    """

    def __init__(self, rank: int):
        self.rank = rank
        self.meter = Meter()
        self.boxes: dict[bytes, deque[tuple[int, Packet, float]]] = {}
        self.waiters: dict[bytes, Waiter] = {}
        self.departures: deque[int] = deque()
        self.tasks: dict[str, None] = {}
        self.needs: Sequence[int] = ()
        self.step = 0

    def take(self, src: int, key: bytes) -> tuple[int, Packet, float] | None:
        """The earliest arrival that a wait for (src, key) would get."""
        box = self.boxes.get(key)
        if box is None:
            return None
        for i, found in enumerate(box):
            if src in (ANY, found[0]):
                del box[i]
                if not box:
                    del self.boxes[key]
                return found
        return None

    def put_back(self, key: bytes, found: tuple[int, Packet, float]) -> None:
        """Undo a take: it is the earliest arrival again."""
        self.boxes.setdefault(key, deque()).appendleft(found)

    def forget(self, src: int) -> None:
        """Drop what is left of a process whose rank another one takes."""
        for key in list(self.boxes):
            while self.take(src, key):
                pass
        self.departures = deque(rank for rank in self.departures if rank != src)

"""Lets the loops of a synchronous method have unequal lengths, as DDP's `join()` does.

A rank whose loop has ended takes empty steps for as long as another rank takes real ones. The
classes here tell it whether one does.
"""

from __future__ import annotations

import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import msgspec

from thinwire.errors import DeadlineError
from thinwire.loop.base._settings import Settings
from thinwire.loop.runtime.control import packed, unpacked
from thinwire.wire._survivors import post_to_all
from thinwire.wire.base import ANY, Comm
from thinwire.wire.packet import Packet
from thinwire.wire.sockets import SocketComm
from thinwire.wire.virtual.remote import RemoteComm

_START = 60.0
"""Seconds that a task may take to begin."""

ANSWER = "before a collective"
"""The tag of the answers to `WireJoin.notify`. A rank whose loop has ended sends an empty one."""


def start_join(comm: Comm, settings: Callable[[], Settings]) -> AbstractJoin:
    """Start to listen for ranks whose loops end; `settings` gives this rank's optimizer's."""
    return ServerJoin(comm, settings) if isinstance(comm, RemoteComm) else WireJoin(comm, settings)


class _Progress(msgspec.Struct, array_like=True):
    """How far a rank is: it has ended after `step` steps, or is about to complete step `step`.

    `begun` is one more than `step` where the last forward pass of an ended rank had no step.
    `settings` are its optimizer's at that moment.
    """

    ended: bool
    step: int
    begun: int
    settings: Settings


class AbstractJoin(ABC):
    """Lets loops of unequal length take equally many steps."""

    @abstractmethod
    def begin(self, step: int) -> None:
        """This rank is about to complete a step, counted from 1."""

    @abstractmethod
    def leave(self, step: int, begun: int) -> None:
        """This rank's loop has ended after so many steps."""

    @abstractmethod
    def wait_for_step(self, step: int) -> tuple[bool, Settings, int]:
        """Block until it is known whether some rank goes further than `step`.

        Returns:
            Whether one does. The optimizer settings of its next step, or else the last ones of the
            lowest rank that went furthest. The steps that some rank's method has begun.
        """


class WireJoin(AbstractJoin):
    """A join by messages on the real wire.

    A rank whose loop has ended tells the others and goes on with empty steps for as long as any
    other takes real ones. While no loop has ended nothing is sent and nobody waits: a task listens
    beside the training, for a rank may be blocked in the very exchange that the ended one lacks.

    Args:
        comm: this rank's endpoint; size 2 or more.
        settings: this rank's optimizer settings now.

    Attributes:
        notices: the last value that each rank has sent by `notify`.
        on_notice: called by the listening task after each.
    """

    def __init__(self, comm: Comm, settings: Callable[[], Settings]):
        self.notices: dict[int, Any] = {}
        self.on_notice: Callable[[], None] = lambda: None
        self._comm = comm
        self._settings = settings
        self._step = 0
        self._ended_ranks: list[int] = []
        self._known: dict[int, _Progress] = {}
        self._settings_at: dict[int, Settings] = {}
        self._listening = threading.Event()
        self._inner: Comm | None = None
        comm.start(self._listen, "loop ends")

    def _listen(self, comm: Comm) -> None:
        assert isinstance(comm, SocketComm)
        self._inner, comm.warns = comm, False  # a script may keep a rank busy for long
        self._listening.set()
        while len(self._ended_ranks) < comm.size - 1:
            src, _, packet, _ = comm.wait(ANY, "ended", math.inf)
            if packet is not None and packet.buffers:
                self.notices[src] = unpacked(packet)
                self.on_notice()
                continue
            if src in self._ended_ranks:  # it is lost after its loop has ended
                continue
            # In this order, and the other way round in `begin`: no step goes unreported.
            self._ended_ranks.append(src)
            if self._step:
                self._post([src], self._progress())

    def task_comm(self) -> Comm:
        """Return the listening task's communicator, whose tags are the same on all ranks."""
        if not self._listening.wait(_START):
            raise DeadlineError(f"rank {self._comm.rank}: the communication thread does not answer")
        assert self._inner is not None
        return self._inner

    def notify(self, rank: int, packet: Packet) -> None:
        """Send a packed value to another rank's `notices`, also while that rank is blocked."""
        self.task_comm().post(rank, packet, "ended")

    def _post(self, ranks: list[int], progress: _Progress) -> None:
        assert self._inner is not None
        post_to_all(self._inner, ranks, packed(progress), "word")

    def begin(self, step: int) -> None:
        """See `AbstractJoin`."""
        self._step = step
        if self._ended_ranks:
            self._post(self._ended_ranks, self._progress())

    def _progress(self) -> _Progress:
        return _Progress(False, self._step, self._step, self._settings())

    def leave(self, step: int, begun: int) -> None:
        """See `AbstractJoin`."""
        comm = self.task_comm()
        others = [r for r in range(comm.size) if r != comm.rank]
        own = self._known[comm.rank] = _Progress(True, step, begun, self._settings())
        self._post(others, own)
        for rank in others:
            comm.post(rank, Packet((), kind="control"), "ended")
        post_to_all(comm, others, Packet((), kind="control"), ANSWER)

    def wait_for_step(self, step: int) -> tuple[bool, Settings, int]:
        """See `AbstractJoin`."""
        comm, known = self.task_comm(), self._known
        while all(w.step <= step for w in known.values()):
            if len(known) == comm.size and all(w.ended for w in known.values()):
                break
            with self._comm.phase("wait"):
                arrival = comm.wait(ANY, "word")
            if arrival.packet is None:  # a lost rank ends where it has last been
                last = known.get(arrival.src, _Progress(True, -1, -1, []))
                known[arrival.src] = msgspec.structs.replace(last, ended=True)
                continue
            progress = msgspec.convert(unpacked(arrival.packet), type=_Progress)
            if not progress.ended:
                self._settings_at[progress.step] = progress.settings
            before = known.get(arrival.src)
            if before is None or not before.ended:
                known[arrival.src] = progress
        furthest = max(sorted(known.items()), key=lambda item: item[1].step)[1]
        settings = self._settings_at.get(step + 1) or furthest.settings
        return furthest.step > step, settings, max(w.begun for w in known.values())


class ServerJoin(AbstractJoin):
    """A join through the clock server."""

    def __init__(self, comm: RemoteComm, settings: Callable[[], Settings]):
        self._comm = comm
        self._settings = settings

    def begin(self, step: int) -> None:
        """See `AbstractJoin`."""
        self._comm.begin_step(step, self._settings())

    def leave(self, step: int, begun: int) -> None:
        """See `AbstractJoin`."""
        self._comm.leave_steps(step, begun, self._settings())

    def wait_for_step(self, step: int) -> tuple[bool, Settings, int]:
        """See `AbstractJoin`."""
        further, coming, last, begun = self._comm.beyond(step)
        return further, coming if further else last, begun

"""Control messages between the ranks of a loop, beside the method's own exchange.

They compare settings, share small values in a step, and say whose loop has ended. On the real wire
they are messages. On the virtual cluster they go through the clock server, without bytes or time.
"""

from __future__ import annotations

import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import msgspec
import torch

from thinwire import collectives
from thinwire.errors import DeadlineError, InputError
from thinwire.loop._settings import Settings, settings_of
from thinwire.runtime.control import gather, packed, share, unpacked
from thinwire.wire.base import ANY, Comm
from thinwire.wire.packet import Packet
from thinwire.wire.sockets import SocketComm
from thinwire.wire.virtual.remote import RemoteComm

DIFFER = (
    "the optimizers differ: {key} is {a} on rank {rank_a} and {b} on rank {rank_b}; load the same "
    "checkpoint on every rank, or on none"
)
"""What is said where settings are not equal."""

_START = 60.0
"""Seconds that a task may take to begin."""

LoopComm = SocketComm | RemoteComm
"""What a loop needs beyond `Comm`: servers beside it, and an end."""


def facts_of(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """What must be equal on all ranks, by its name in messages."""
    groups = settings_of(optimizer)
    return {
        "the number of groups": len(groups),
        **{
            f"{key!r} of parameter group {i}": value
            for i, group in enumerate(groups)
            for key, value in group.items()
        },
        "the number of tensors with a state": len(optimizer.state),
    }


def compare_settings(comm: Comm, optimizer: torch.optim.Optimizer) -> None:
    """Hold the optimizers of all ranks to equal settings. Blocks.

    Raises:
        InputError: naming what differs, the ranks and their values.
    """
    first, *others = share(comm, facts_of(optimizer), "settings")
    for rank, other in enumerate(others, start=1):
        for what in {**first, **other}:
            a, b = first.get(what), other.get(what)
            if a != b:
                raise InputError(
                    DIFFER.format(key=what, a=repr(a), b=repr(b), rank_a=0, rank_b=rank)
                )


class _Word(msgspec.Struct, array_like=True):
    """How far a rank is: it has ended after `step` steps, or is about to complete step `step`.

    `begun` is one more than `step` where an ended rank's method has begun a step in vain.
    `settings` are its optimizer's at that moment.
    """

    ended: bool
    step: int
    begun: int
    settings: Settings


class AbstractEnds(ABC):
    """Lets loops of unequal length take equally many steps."""

    @abstractmethod
    def begin(self, step: int) -> None:
        """This rank is about to complete a step, counted from 1."""

    @abstractmethod
    def leave(self, step: int, begun: int) -> None:
        """This rank's loop has ended after so many steps."""

    @abstractmethod
    def beyond(self, step: int) -> bool:
        """Block until it is known whether some rank goes further than `step`."""

    @abstractmethod
    def settings_at(self, step: int) -> Settings:
        """The optimizer settings of a rank that went so far, for that step."""

    @property
    @abstractmethod
    def last_settings(self) -> Settings:
        """Those of the lowest rank of those that went furthest, as far as known."""

    @property
    @abstractmethod
    def begun(self) -> int:
        """Steps that some rank's method has begun, once all have ended."""


class Ends(AbstractEnds):
    """As `AbstractEnds`, by messages.

    A rank whose loop has ended tells the others and goes on with empty steps for as long as any
    other takes real ones. While no loop has ended nothing is sent and nobody waits: a task listens
    beside the training, for a rank may be blocked in the very exchange that the ended one lacks.

    Args:
        comm: this rank's endpoint; size 2 or more.
        settings: this rank's optimizer settings now.
    """

    def __init__(self, comm: Comm, settings: Callable[[], Settings]):
        self._comm = comm
        self._settings = settings
        self._step = 0
        self._watching: list[int] = []
        self._known: dict[int, _Word] = {}
        self._settings_at: dict[int, Settings] = {}
        self._listening = threading.Event()
        self._inner: Comm | None = None
        comm.start(self._listen, "loop ends")

    def _listen(self, comm: Comm) -> None:
        self._inner = comm
        self._listening.set()
        for _ in range(comm.size - 1):
            src = comm.wait(ANY, "ended", math.inf).src
            # In this order, and the other way round in `begin`: no step goes unsaid.
            self._watching.append(src)
            if self._step:
                self._tell([src], self._going())

    def _tell(self, ranks: list[int], word: _Word) -> None:
        assert self._inner is not None
        packet = packed(word)
        for rank in ranks:
            self._inner.post(rank, packet, "word")

    def begin(self, step: int) -> None:
        """See `AbstractEnds`."""
        self._step = step
        if self._watching:
            self._tell(self._watching, self._going())

    def _going(self) -> _Word:
        return _Word(False, self._step, self._step, self._settings())

    def leave(self, step: int, begun: int) -> None:
        """See `AbstractEnds`."""
        if not self._listening.wait(_START):
            raise DeadlineError(f"rank {self._comm.rank}: the communication thread does not answer")
        comm = self._inner
        assert comm is not None
        others = [r for r in range(comm.size) if r != comm.rank]
        own = self._known[comm.rank] = _Word(True, step, begun, self._settings())
        self._tell(others, own)
        for rank in others:
            comm.post(rank, Packet((), kind="control"), "ended")

    def beyond(self, step: int) -> bool:
        """See `AbstractEnds`."""
        comm = self._inner
        assert comm is not None
        while all(w.step <= step for w in self._known.values()):
            if len(self._known) == comm.size and all(w.ended for w in self._known.values()):
                return False
            arrival = comm.wait(ANY, "word")
            word = msgspec.convert(unpacked(arrival.packet), type=_Word)
            if not word.ended:
                self._settings_at[word.step] = word.settings
            before = self._known.get(arrival.src)
            if before is None or not before.ended:
                self._known[arrival.src] = word
        return True

    def settings_at(self, step: int) -> Settings:
        """See `AbstractEnds`."""
        return self._settings_at.get(step) or self.last_settings

    @property
    def last_settings(self) -> Settings:
        """See `AbstractEnds`."""
        return max(sorted(self._known.items()), key=lambda item: item[1].step)[1].settings

    @property
    def begun(self) -> int:
        """See `AbstractEnds`."""
        return max(w.begun for w in self._known.values())


class AbstractFacts(ABC):
    """Small values from every rank whose loop goes on, as often as the ranks like.

    A rank whose loop has ended says so once; from then on nobody waits for it.
    """

    @abstractmethod
    def tell(self, value: Any) -> None:
        """Give this rank's value. Doesn't block."""

    @abstractmethod
    def hear(self) -> list[Any]:
        """The values of all ranks that go on, by rank; each of them has told. Blocks."""

    @abstractmethod
    def leave(self) -> None:
        """This rank's loop has ended."""

    def share(self, value: Any) -> list[Any]:
        """`tell` and `hear`. Blocks."""
        self.tell(value)
        return self.hear()


class OwnFacts(AbstractFacts):
    """Of a rank that goes its own way: only its own values."""

    def tell(self, value: Any) -> None:
        """See `AbstractFacts`."""
        self._value = value

    def hear(self) -> list[Any]:
        """See `AbstractFacts`."""
        return [self._value]

    def leave(self) -> None:
        """See `AbstractFacts`."""


class WireFacts(AbstractFacts):
    """By messages of the run's own wire.

    Args:
        comm: this rank's endpoint.
        name: of the messages, one for each purpose.
    """

    def __init__(self, comm: Comm, name: str):
        self._comm = comm
        self._name = name
        self._others = [rank for rank in range(comm.size) if rank != comm.rank]
        self._value: Any = None

    def tell(self, value: Any) -> None:
        """See `AbstractFacts`."""
        self._value = value
        packet = packed([value])
        for rank in self._others:
            self._comm.post(rank, packet, self._name)

    def hear(self) -> list[Any]:
        """See `AbstractFacts`."""
        found = {self._comm.rank: self._value}
        for rank in list(self._others):
            told = unpacked(self._comm.wait(rank, self._name).packet)
            if told:
                found[rank] = told[0]
            else:
                self._others.remove(rank)
        return [found[rank] for rank in sorted(found)]

    def leave(self) -> None:
        """See `AbstractFacts`."""
        for rank in self._others:
            self._comm.post(rank, packed([]), self._name)


class ServerFacts(AbstractFacts):
    """Through the clock server: no bytes, and no time but that for which a slower rank is awaited.

    Args:
        comm: this rank's endpoint.
        name: one for each purpose of a meeting.
    """

    def __init__(self, comm: RemoteComm, name: str):
        self._comm = comm
        self._name = f"{comm.key} {name}" if comm.key else name
        self._number = 0

    def tell(self, value: Any) -> None:
        """See `AbstractFacts`."""
        self._number += 1
        self._comm.tell(self._name, self._number, value)

    def hear(self) -> list[Any]:
        """See `AbstractFacts`."""
        return self._comm.hear(self._name, self._number)

    def leave(self) -> None:
        """See `AbstractFacts`."""
        self._comm.quit(self._name)


class AbstractTalk(ABC):
    """What the ranks tell each other beside the training."""

    @abstractmethod
    def share(self, value: Any, name: str) -> list[Any]:
        """Every rank's value, by rank; all ranks call. Blocks."""

    @abstractmethod
    def gather(self, value: Any, name: str) -> list[Any]:
        """Every rank's value, by rank, at rank 0 at least; all ranks call. May block."""

    @abstractmethod
    def broadcast(self, tensor: torch.Tensor, index: int, root: int = 0) -> None:
        """Give all ranks one rank's tensor, in place. Blocks."""

    @abstractmethod
    def compare_settings(self, optimizer: torch.optim.Optimizer) -> None:
        """Hold the optimizers of all ranks to equal settings. May block."""

    @abstractmethod
    def ends(self, settings: Callable[[], Settings]) -> AbstractEnds:
        """For loops of unequal length."""

    @abstractmethod
    def facts(self, name: str) -> AbstractFacts:
        """For what changes from step to step; one for each purpose."""


class WireTalk(AbstractTalk):
    """By messages of the run's own wire."""

    def __init__(self, comm: Comm):
        self._comm = comm

    def share(self, value: Any, name: str) -> list[Any]:
        """See `AbstractTalk`."""
        return share(self._comm, value, name)

    def gather(self, value: Any, name: str) -> list[Any]:
        """See `AbstractTalk`."""
        return gather(self._comm, value, name)

    def broadcast(self, tensor: torch.Tensor, index: int, root: int = 0) -> None:
        """See `AbstractTalk`."""
        collectives.broadcast(self._comm, tensor, root, tag=("loop", index))

    def compare_settings(self, optimizer: torch.optim.Optimizer) -> None:
        """See `AbstractTalk`."""
        compare_settings(self._comm, optimizer)

    def ends(self, settings: Callable[[], Settings]) -> AbstractEnds:
        """See `AbstractTalk`."""
        return Ends(self._comm, settings)

    def facts(self, name: str) -> AbstractFacts:
        """See `AbstractTalk`."""
        return WireFacts(self._comm, name)


class ServerTalk(AbstractTalk):
    """Through the clock server, without virtual time or bytes."""

    def __init__(self, comm: RemoteComm):
        self._comm = comm

    def share(self, value: Any, name: str) -> list[Any]:
        """See `AbstractTalk`."""
        return self._comm.share(name, value).values

    def gather(self, value: Any, name: str) -> list[Any]:
        """See `AbstractTalk`."""
        return self.share(value, name)

    def broadcast(self, tensor: torch.Tensor, index: int, root: int = 0) -> None:
        """See `AbstractTalk`."""
        own = self._comm.rank == root
        frames = Packet((tensor.detach().reshape(-1),)).frames() if own else ()
        found = self._comm.share(f"tensor {index}", None, frames).frames
        if not own:
            tensor.copy_(Packet.from_frames(found).buffers[0].view(tensor.shape))

    def compare_settings(self, optimizer: torch.optim.Optimizer) -> None:
        """See `AbstractTalk`. Doesn't block: the server ends the run where they differ."""
        self._comm.compare("settings", facts_of(optimizer), DIFFER, InputError.__name__)

    def ends(self, settings: Callable[[], Settings]) -> AbstractEnds:
        """See `AbstractTalk`."""
        return _ServerEnds(self._comm, settings)

    def facts(self, name: str) -> AbstractFacts:
        """See `AbstractTalk`."""
        return ServerFacts(self._comm, name)


class _ServerEnds(AbstractEnds):
    def __init__(self, comm: RemoteComm, settings: Callable[[], Settings]):
        self._comm = comm
        self._settings = settings
        self._next: Settings = []
        self._last: Settings = []
        self._begun = 0

    def begin(self, step: int) -> None:
        self._comm.begin_step(step, self._settings())

    def leave(self, step: int, begun: int) -> None:
        self._comm.leave_steps(step, begun, self._settings())

    def beyond(self, step: int) -> bool:
        further, self._next, self._last, self._begun = self._comm.beyond(step)
        return further

    def settings_at(self, step: int) -> Settings:
        return self._next

    @property
    def last_settings(self) -> Settings:
        return self._last

    @property
    def begun(self) -> int:
        return self._begun


def talk_over(comm: Comm) -> AbstractTalk:
    """The talk that goes with a communicator, a task's too."""
    return ServerTalk(comm) if isinstance(comm, RemoteComm) else WireTalk(comm)

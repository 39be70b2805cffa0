"""Control messages between the ranks of a loop, beside the method's own exchange.

They compare settings, share small values in a step, and say whose loop has ended. On the real wire
they are messages. On the virtual cluster they go through the clock server, without bytes or time.
"""

from __future__ import annotations

import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
import torch

from thinwire import collectives
from thinwire.errors import DeadlineError, InputError
from thinwire.loop._settings import Settings, settings_of
from thinwire.methods import Method
from thinwire.runtime.control import packed, share, unpacked
from thinwire.wire.base import ANY, Comm
from thinwire.wire.packet import Packet
from thinwire.wire.sockets import SocketComm, connect
from thinwire.wire.virtual.remote import RemoteComm, session

DIFFER = (
    "the optimizers differ: {key} is {a} on rank {rank_a} and {b} on rank {rank_b}; load the same "
    "checkpoint on every rank, or on none"
)
"""What is said where settings are not equal."""

_START = 60.0
"""Seconds that a task may take to begin."""

LoopComm = SocketComm | RemoteComm
"""What a loop needs beyond `Comm`: servers beside it, and an end."""


def connect_ranks(
    method: Method, num_params: int, expected: Mapping[str, str], options: Mapping[str, Any]
) -> LoopComm:
    """Meet the other ranks, on the virtual cluster if this process is part of one. Blocks.

    Args:
        method: says how many servers there are.
        num_params: for the virtual cluster's record.
        expected: what must be equal on all ranks.
        options: of `connect`, for the real wire.
    """
    if (virtual := session()) is None:
        return connect(num_servers=method.servers, expected=expected, **options)
    about = {"method": repr(method), "num_params": num_params}
    return virtual.meet(method.servers(virtual.size), expected, about)


def disconnect(comm: LoopComm, error: BaseException | None) -> None:
    """Leave the run with a goodbye, or tell the other ranks of an error. May block."""
    if error is None:
        comm.__exit__(None, None, None)
    else:
        comm.__exit__(type(error), error, error.__traceback__)


def _settings_by_name(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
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
    def beyond(self, step: int) -> tuple[bool, Settings, int]:
        """Block until it is known whether some rank goes further than `step`.

        Returns:
            Whether one does. The optimizer settings of its next step, or else the last ones of the
            lowest rank that went furthest. The steps that some rank's method has begun.
        """


class WireEnds(AbstractEnds):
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

    def beyond(self, step: int) -> tuple[bool, Settings, int]:
        """See `AbstractEnds`."""
        comm, known = self._inner, self._known
        assert comm is not None
        while all(w.step <= step for w in known.values()):
            if len(known) == comm.size and all(w.ended for w in known.values()):
                break
            arrival = comm.wait(ANY, "word")
            word = msgspec.convert(unpacked(arrival.packet), type=_Word)
            if not word.ended:
                self._settings_at[word.step] = word.settings
            before = known.get(arrival.src)
            if before is None or not before.ended:
                known[arrival.src] = word
        furthest = max(sorted(known.items()), key=lambda item: item[1].step)[1]
        settings = self._settings_at.get(step + 1) or furthest.settings
        return furthest.step > step, settings, max(w.begun for w in known.values())


class ServerEnds(AbstractEnds):
    """As `WireEnds`, through the clock server."""

    def __init__(self, comm: RemoteComm, settings: Callable[[], Settings]):
        self._comm = comm
        self._settings = settings

    def begin(self, step: int) -> None:
        """See `AbstractEnds`."""
        self._comm.begin_step(step, self._settings())

    def leave(self, step: int, begun: int) -> None:
        """See `AbstractEnds`."""
        self._comm.leave_steps(step, begun, self._settings())

    def beyond(self, step: int) -> tuple[bool, Settings, int]:
        """See `AbstractEnds`."""
        further, coming, last, begun = self._comm.beyond(step)
        return further, coming if further else last, begun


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


class Talk:
    """What the ranks tell each other beside the training, on either wire.

    Args:
        comm: this rank's endpoint, or a task's.
    """

    def __init__(self, comm: Comm):
        self.comm = comm
        self._server = comm if isinstance(comm, RemoteComm) else None

    def share(self, value: Any, name: str) -> list[Any]:
        """Every rank's value, by rank; all ranks call. Blocks."""
        if self._server is None:
            return share(self.comm, value, name)
        return self._server.share(name, value).values

    def broadcast(self, tensor: torch.Tensor, index: int, root: int = 0) -> None:
        """Give all ranks one rank's tensor, in place. Blocks."""
        if self._server is None:
            collectives.broadcast(self.comm, tensor, root, tag=("loop", index))
            return
        own = self.comm.rank == root
        frames = Packet((tensor.detach().reshape(-1),)).frames() if own else ()
        found = self._server.share(f"tensor {index}", None, frames).frames
        if not own:
            tensor.copy_(Packet.from_frames(found).buffers[0].view(tensor.shape))

    def compare_settings(self, optimizer: torch.optim.Optimizer) -> None:
        """Hold the optimizers of all ranks to equal settings. Blocks on the real wire; the clock
        server compares them by itself.

        Raises:
            InputError: naming what differs, the ranks and their values.
        """
        own = _settings_by_name(optimizer)
        if self._server is not None:
            self._server.compare("settings", own, DIFFER, InputError.__name__)
            return
        first, *others = self.share(own, "settings")
        for rank, other in enumerate(others, start=1):
            for what in {**first, **other}:
                a, b = first.get(what), other.get(what)
                if a != b:
                    raise InputError(
                        DIFFER.format(key=what, a=repr(a), b=repr(b), rank_a=0, rank_b=rank)
                    )

    def ends(self, settings: Callable[[], Settings]) -> AbstractEnds:
        """For loops of unequal length."""
        return ServerEnds(self._server, settings) if self._server else WireEnds(self.comm, settings)

    def facts(self, name: str) -> AbstractFacts:
        """For what changes from step to step; one for each purpose."""
        return ServerFacts(self._server, name) if self._server else WireFacts(self.comm, name)

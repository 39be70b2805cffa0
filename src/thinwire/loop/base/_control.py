"""Control messages between the ranks of a loop, beside the method's own exchange.

They compare settings and share small values. On the real wire they are messages. On the virtual
cluster they go through the clock server, without bytes or time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any

import torch

from thinwire._base.installing import refuse_old_torch
from thinwire.collectives._surviving import broadcast_to_survivors
from thinwire.errors import InputError
from thinwire.loop.base._settings import same_setting, settings_of
from thinwire.loop.runtime.control import packed, share, start_share, unpacked
from thinwire.methods import Method
from thinwire.methods._going_on import goes_on
from thinwire.wire._survivors import post_to_all
from thinwire.wire.base import Comm
from thinwire.wire.packet import Packet
from thinwire.wire.sockets import SocketComm, connect
from thinwire.wire.virtual.remote import RemoteComm, session

DIFFER = (
    "the optimizers differ: {key} is {a} on rank {rank_a} and {b} on rank {rank_b}; load the same "
    "checkpoint on every rank, or on none"
)
"""The message for optimizers whose settings differ between ranks."""

LoopComm = SocketComm | RemoteComm
"""The communicators that can also run servers and be closed, as a loop needs."""


def connect_ranks(
    method: Method, num_params: int, expected: Mapping[str, str], options: Mapping[str, Any]
) -> LoopComm:
    """Meet the other ranks, on the virtual cluster if this process is part of one. Blocks.

    Args:
        method: the training method, which gives the number of servers.
        num_params: the number of parameters, for the virtual cluster's record.
        expected: what must be equal on all ranks.
        options: further arguments of `connect`, for the real wire.
    """
    refuse_old_torch("training with one of thinwire's methods")
    if (virtual := session()) is None:
        may_lose = goes_on(type(method))
        return connect(num_servers=method.servers, expected=expected, may_lose=may_lose, **options)
    about = {"method": repr(method), "num_params": num_params}
    return virtual.meet(method.servers(virtual.size), expected, about)


def disconnect(comm: LoopComm, error: BaseException | None) -> None:
    """Leave the run with a goodbye, or tell the other ranks of an error. May block."""
    if error is None:
        comm.__exit__(None, None, None)
    else:
        comm.__exit__(type(error), error, error.__traceback__)


def _settings_by_name(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the settings that must be equal on all ranks, by their names in messages."""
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


class AbstractGather(ABC):
    """A repeated all-gather of small values among the ranks that are still training.

    A rank whose loop has ended says so once; from then on nobody waits for it, nor for one that is
    lost.
    """

    @abstractmethod
    def post(self, value: Any) -> None:
        """Give this rank's value. Doesn't block."""

    @abstractmethod
    def wait(self) -> list[Any]:
        """The values that the ranks still training have posted, by rank. Blocks."""

    @abstractmethod
    def leave(self) -> None:
        """This rank's loop has ended."""

    def share(self, value: Any) -> list[Any]:
        """`post` and `wait`. Blocks."""
        self.post(value)
        return self.wait()


class OwnGather(AbstractGather):
    """The gather of a rank that waits for no other. It returns only that rank's value."""

    def post(self, value: Any) -> None:
        """See `AbstractGather`."""
        self._value = value

    def wait(self) -> list[Any]:
        """See `AbstractGather`."""
        return [self._value]

    def leave(self) -> None:
        """See `AbstractGather`."""


class WireGather(AbstractGather):
    """A gather by messages on the real wire.

    Args:
        comm: this rank's endpoint.
        name: the tag of the messages, which differs for each purpose.
    """

    def __init__(self, comm: Comm, name: str):
        self._comm = comm
        self._name = name
        self._others = [rank for rank in range(comm.size) if rank != comm.rank]
        self._value: Any = None

    def post(self, value: Any) -> None:
        """See `AbstractGather`."""
        self._value = value
        post_to_all(self._comm, self._others, packed([value]), self._name)

    def wait(self) -> list[Any]:
        """See `AbstractGather`."""
        values = {self._comm.rank: self._value}
        for rank in list(self._others):
            packet = self._comm.wait(rank, self._name).packet
            message = [] if packet is None else unpacked(packet)
            if message:
                values[rank] = message[0]
            else:
                self._others.remove(rank)
        return [values[rank] for rank in sorted(values)]

    def leave(self) -> None:
        """See `AbstractGather`."""
        post_to_all(self._comm, self._others, packed([]), self._name)


class ServerGather(AbstractGather):
    """A gather through the clock server. It costs no bytes, and only the wait for a slower rank.

    Args:
        comm: this rank's endpoint.
        name: the gather's name, which differs for each purpose.
    """

    def __init__(self, comm: RemoteComm, name: str):
        self._comm = comm
        self._name = f"{comm.key} {name}" if comm.key else name
        self._number = 0

    def post(self, value: Any) -> None:
        """See `AbstractGather`."""
        self._number += 1
        self._comm.tell(self._name, self._number, value)

    def wait(self) -> list[Any]:
        """See `AbstractGather`."""
        return self._comm.hear(self._name, self._number)

    def leave(self) -> None:
        """See `AbstractGather`."""
        self._comm.quit(self._name)


class Control:
    """Control messages between the ranks, on the real wire or the virtual one.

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

    def start_share(self, value: Any, name: str) -> Callable[[], list[Any]]:
        """Begin a `share`, which travels beside what follows. Returns the wait for its values."""
        if self._server is None:
            return start_share(self.comm, value, name)
        return lambda: self.share(value, name)

    def broadcast(self, tensor: torch.Tensor, index: int, root: int = 0) -> None:
        """Give all ranks one rank's tensor, in place. Blocks."""
        if self._server is None:
            broadcast_to_survivors(self.comm, tensor, root, ("loop", index))
            return
        own = self.comm.rank == root
        frames = Packet((tensor.detach().reshape(-1),)).frames() if own else ()
        received = self._server.share(f"tensor {index}", None, frames).frames
        if not own:
            tensor.copy_(Packet.from_frames(received).buffers[0].view(tensor.shape))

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
                if not same_setting(a, b):
                    raise InputError(
                        DIFFER.format(key=what, a=repr(a), b=repr(b), rank_a=0, rank_b=rank)
                    )

    def gather(self, name: str) -> AbstractGather:
        """A gather that can be repeated at every step; each purpose needs its own name."""
        return ServerGather(self._server, name) if self._server else WireGather(self.comm, name)

"""The seam: everything a training method can do to the outside world.

`Comm` is implemented twice, on the virtual cluster (`wire/virtual`) and between processes
(`wire/sockets`); `thinwire.testing.check_comm` holds both to the same behaviour.

* `post` never blocks; `wait` does, and nothing else here does but `Task.wait`.
* Addresses are endpoints: workers 0..size-1, then servers size..size+num_servers-1.
* Packets of one pair of endpoints with one tag arrive in the order in which they were posted.
* `strict` losses: any death fails every wait at once with `PeerDiedError`, naming the rank.
  `elastic` losses: a departure is an `Arrival` with `packet=None`; posts to the gone are dropped.
* A goodbye (a program that returned) is not a death; waiting for what a finished endpoint never
  sent raises `PeerFinishedError` under `strict`, and is a departure under `elastic`.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Literal, NamedTuple, TypeAlias

import msgspec

from thinwire._base.phases import Phases, within
from thinwire.wire.meter import Meter
from thinwire.wire.packet import Packet

ANY = -1
"""As the source of a wait: whoever comes first."""

LOOK = 1e-3
"""Seconds between two looks at what `Comm.until` waits for."""

Tag: TypeAlias = str | int | tuple["str | int", ...]
Losses: TypeAlias = Literal["strict", "elastic"]


def as_tag(value: Any) -> Any:
    """A tag as it was before it travelled: msgpack knows no tuples."""
    return tuple(as_tag(v) for v in value) if isinstance(value, list) else value


class Work(msgspec.Struct, frozen=True):
    """An amount of computation, for which a simulated machine needs time.

        w.comm.spend(tw.Work(memory_bytes=8 * w.params.numel()))  # read and write each float32

    A method uses it to declare work of its own, such as compression. The times of `flops`,
    `memory_bytes` and `elapsed` add up.

    Args:
        flops: floating-point operations, which run at the machine's effective FLOP/s.
        memory_bytes: bytes that memory-bound kernels read and write, at the machine's memory rate.
        elapsed: seconds that were measured on that machine at its nominal speed.
        kind: the kind of memory-bound kernel, such as "select" or "merge". The machine's
            `kernel_rates` may give that kind its own rate. `passes.KERNELS` lists the kinds.
    """

    flops: float = 0.0
    memory_bytes: float = 0.0
    elapsed: float = 0.0
    kind: str = ""


class Arrival(NamedTuple):
    """What a wait returns.

    Args:
        src: the endpoint it came from, or that has left.
        tag: the tag waited for.
        packet: None says that `src` has left (elastic losses only).
        time: seconds on `now()`'s clock at which it arrived.
    """

    src: int
    tag: Tag
    packet: Packet | None
    time: float

    @property
    def departed(self) -> bool:
        """Whether this is a departure, not a message."""
        return self.packet is None


class Move(NamedTuple):
    """A post or a wait that is known beforehand, see `Comm.play`.

    Args:
        peer: posted to or waited for.
        packet: None is a wait.
        after: the earlier move whose packet must have left before this one goes; -1 is none.
    """

    peer: int
    packet: Packet | None
    after: int = -1


class Posted:
    """A posted packet, to be named by the `after` of a later post. Opaque."""

    left = False
    _next: list[Callable[[], None]] | None = None

    def then(self, action: Callable[[], None]) -> None:
        """Run `action` when the packet has left; at once if it has."""
        if self.left:
            action()
        elif self._next is None:
            self._next = [action]
        else:
            self._next.append(action)

    @property
    def awaited(self) -> bool:
        """Whether a later post waits for this one to leave."""
        return self._next is not None

    def mark_left(self) -> None:
        """Called by the wire, once."""
        self.left = True
        if self._next is not None:
            actions, self._next = self._next, None
            for action in actions:
                action()


class Task(ABC):
    """A program that goes on beside its starter."""

    @abstractmethod
    def wait(self, deadline: float | None = None) -> Any:
        """Block until the program has ended; returns what it returned, raises what it raised.

        Args:
            deadline: seconds from now.
        """

    @property
    @abstractmethod
    def done(self) -> bool:
        """Whether the program has ended."""


class Comm(ABC):
    """A communicator: one rank's point-to-point messages, on a real or a simulated network.

    A method finds it as `w.comm`. `post` is a non-blocking send, and `wait` is a blocking receive.
    An *endpoint* is the address of a worker (0 to `size` - 1) or of a server (`size` and up).
    Packets between two endpoints with the same tag arrive in the order in which they were sent.

    Attributes:
        rank: this endpoint's number.
        size: the number of workers.
        num_servers: the number of servers.
        hosts: for each worker, the lowest rank on its host; None if no two workers share a host.
            It is equal on all ranks, because collectives choose their routes by it.
        losses: what happens when a rank dies. With "strict", every wait raises `PeerDiedError`.
            With "elastic", a wait returns an arrival whose `packet` is None.
        may_lose: whether a "strict" run may go on without a joiner of `run --hosts`. Only
            thinwire's own methods do.
        meter: counts the bytes that this endpoint sent and received, and the time that it waited.
        step: the current training step, which the program sets. Errors and injected faults use it.
        simulated: whether time is simulated, so that computation takes time only through `spend`.
        in_hook: whether a simulation is calling a backward hook. A wait then raises an error, as
            it does on a real network.
        meetings: a dict that all workers of one process share, so that they compute the result of
            a collective only once. It is None if the workers share no memory.
        phases: the time spent in each phase, or None if that isn't recorded.

    Example:
        >>> import torch
        >>> from thinwire.cluster import load_cluster
        >>> from thinwire.wire.virtual import World
        >>> def program(comm):
        ...     other = 1 - comm.rank
        ...     comm.post(other, Packet.of(torch.tensor([comm.rank])), "hello")
        ...     return comm.wait(other, "hello").packet.buffers[0].item()
        >>> World(load_cluster("office").select([0, 1])).run(program)
        [1, 0]
    """

    simulated: bool = False
    in_hook: bool = False
    may_lose: bool = False
    meetings: dict[Any, Any] | None = None
    phases: Phases | None = None
    hosts: tuple[int, ...] | None = None
    rank: int
    size: int
    num_servers: int
    losses: Losses
    meter: Meter
    step: int

    @abstractmethod
    def now(self) -> float:
        """Return the seconds since the run began, in simulated time or on a monotonic clock."""

    @abstractmethod
    def post(
        self, dst: int, packet: Packet, tag: Tag = 0, *, after: Posted | None = None
    ) -> Posted:
        """Send a packet without blocking. Don't write to its buffers afterwards.

        Packets to different peers share this machine's link. To give one packet priority, pass
        the result of its `post` as `after` for the others.

        Args:
            dst: the receiver's endpoint, which must not be this one.
            packet: the message.
            tag: a label that the receiver passes to `wait`.
            after: an earlier post. This packet starts only when that one has left this machine.

        Raises:
            InputError: the receiver doesn't exist.
        """

    @abstractmethod
    def wait(self, src: int = ANY, tag: Tag = 0, deadline: float | None = None) -> Arrival:
        """Receive a packet with this tag, and return it as `.packet` beside `.src`. Blocks.

        Args:
            src: the sender's endpoint, or `ANY` for the packet that arrives first.
            tag: the tag that the sender gave to `post`.
            deadline: a timeout in seconds. With None, a real network uses the run's `deadline`. A
                simulation then has no timeout, because it detects deadlocks.

        Raises:
            DeadlineError: nothing arrived in time.
            PeerDiedError: a peer died, and `losses` is "strict".
            PeerFinishedError: the awaited peers have finished without sending the packet.
            WaitInBackwardError: the call is inside an autograd hook.
        """

    def play(self, moves: Sequence[Move], tag: Tag) -> None:
        """Run a fixed list of sends and receives to time it, and discard what arrives. Blocks.

        Use it only if `losses` is "strict", because it would discard a peer's departure too. It
        raises the errors of `wait`.
        """
        posted: dict[int, Posted] = {}
        for i, move in enumerate(moves):
            if move.packet is None:
                self.wait(move.peer, tag)
            else:
                posted[i] = self.post(move.peer, move.packet, tag, after=posted.get(move.after))

    def depend_on(self, ranks: Sequence[int]) -> None:
        """Interrupt this endpoint's waits if one of `ranks` leaves an elastic run.

        Any wait that finds no packet then returns that departure, whichever peer it waits for.
        That holds until the next call.
        """
        raise NotImplementedError

    def sleep(self, seconds: float) -> None:
        """Sleep for that many seconds, in simulated or in real time."""
        time.sleep(seconds)

    def until(self, done: Callable[[], bool]) -> None:
        """Block until `done()` is true, such as when a copy from an accelerator has finished.

        Other programs in the same thread continue meanwhile. No simulated time passes.
        """
        while not done():
            time.sleep(LOOK)

    @abstractmethod
    def spend(self, work: Work) -> None:
        """Advance simulated time by what `work` takes on this machine; a real run ignores it.

        The work shares the processor with whatever else the machine computes. Inside an autograd
        hook, the time is charged without suspending the program.
        """

    def phase(self, name: str) -> AbstractContextManager[None]:
        """Return a `with` block whose time the run's record counts under the phase `name`.

        Posts and waits in the block count as "send" and "wait". An inner block counts as its own
        phase. A simulation counts the work that is passed to `spend` in the block.

        Args:
            name: a key of `thinwire._base.phases.PHASES`, such as "select", "encode" or "merge".

        Raises:
            InputError: there is no such phase.
        """
        return within(self.phases, name)

    @abstractmethod
    def start(self, program: Callable[[Comm], Any], key: str) -> Task:
        """Run `program(comm)` concurrently, and return a handle whose `wait()` gives its result.

        The program gets a communicator with the same rank, and with tags of its own.

        Args:
            program: a function that may block on its communicator. It runs without gradients, and
                must not use the global random generators.
            key: the program's name. Programs that talk to each other must have the same key, and
                no two running programs of one rank may have the same.
        """

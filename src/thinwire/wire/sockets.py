"""The real wire: each rank a process, TCP between them.

    with connect(expected={"method": "ssgd"}) as comm:
        comm.post(1, packet, "hello")
        arrival = comm.wait(1, "hello")

`connect` finds the other processes through the environment that torchrun sets; without one it is
alone, at size 1. Leaving the `with` block says goodbye; leaving it by an exception tells the others
which rank failed and how. Why plain TCP and no messaging library:
docs/internals/decisions/0002-real-wire.md.
"""

from __future__ import annotations

import copy
import logging
import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Any

from thinwire._base.allocator import keep_freed_memory
from thinwire._base.fibers import inside_backward, refuse_in_backward
from thinwire._base.observing import explain, one_line
from thinwire._base.phases import Stopwatch
from thinwire.errors import DeadlineError, InputError, ThinwireError
from thinwire.wire._channel import Channel, encode_packet, head_of, outlasting_silence
from thinwire.wire._deadlock import ScriptWatch
from thinwire.wire._loop import Waiter
from thinwire.wire._lost import ALL, FailureKind, lost_hosts_are_allowed, needs_lost_rank
from thinwire.wire._place import is_invited, outlasting_downloads
from thinwire.wire._stalls import on_stall
from thinwire.wire._task import Run, SocketTask
from thinwire.wire._transport import Endpoint, Loss, Transport
from thinwire.wire.base import ANY, LOOK, Arrival, Comm, Losses, Posted, Tag, Work
from thinwire.wire.entrance import Entrance
from thinwire.wire.faults import FaultPlan, InjectedCrash
from thinwire.wire.meter import Meter
from thinwire.wire.packet import Packet
from thinwire.wire.rendezvous import Meeting, meet, place_from_environment

__all__ = ["SocketComm", "connect", "open_for_tasks"]

logger = logging.getLogger("thinwire.wire")

_LAST_WORDS = 1.0
"""Seconds that a failing process gives its last words to reach the others."""

_BLAME, _BETWEEN = 1.5, 0.05
"""Seconds from a death to the first survivor's exit (the launcher blames whom it sees first), and
to the next one's."""


def connect(
    *,
    losses: Losses = "strict",
    deadline: float = 300.0,
    warn_after: float = 10.0,
    num_servers: int | Callable[[int], int] = 0,
    interface: str | None = None,
    expected: Mapping[str, str] | None = None,
    faults: FaultPlan | None = None,
    spend: Callable[[Work], float] | None = None,
    meeting_deadline: float = 1800.0,
    max_queued: int = 4 << 30,
    watch: Callable[[list[int], int], None] | None = None,
    capacity: int = 0,
    may_lose: bool = False,
    ranks: Sequence[int] = (),
) -> SocketComm:
    """Join the run that the environment describes; alone (size 1) without one.

    Args:
        losses: `strict` or `elastic`, see `wire/base.py`.
        deadline: seconds for which nothing may move before a wait without a deadline of its own
            ends: the process that it needs is silent, or all that it depends on wait, too. One that
            computes, or whose message is on its way, is waited for.
        warn_after: seconds after which a wait says who is missing, and what that one is doing.
        num_servers: servers, or their number by that of the workers; they live in the process of
            rank 0, see `SocketComm.serve`.
        interface: name or address of the network to use; by default THINWIRE_INTERFACE, else the
            one that leads to MASTER_ADDR.
        expected: settings that must be equal on all ranks, by name (the method, its settings).
        faults: what goes wrong and when.
        spend: seconds that `spend` is to sleep for some work, to emulate a slower node.
        meeting_deadline: seconds until all ranks must have come: some may first prepare their data.
        max_queued: bytes posted to one process that its link has not taken, at most.
        watch: called on rank 0 while ranks are waited for, with those that have come and the world
            size.
        capacity: if not 0, the run has so many ranks and begins with those that were started. A
            process may take a free rank later, see `Entrance`. For elastic losses, without servers.
        may_lose: whether the program can go on without a joiner, where `run --hosts` allows that.
        ranks: if given, all processes meet, and this one keeps its connections only to these. It
            must be among them, and each of them must give the same. They are numbered from 0.

    Raises:
        RendezvousError: the ranks cannot find or accept each other.
        InputError: a bad argument.
    """
    if losses not in ("strict", "elastic"):
        raise InputError(f"losses = {losses!r}; valid: strict, elastic")
    for name, value in {"deadline": deadline, "warn_after": warn_after}.items():
        if not value > 0:
            raise InputError(f"{name} = {value!r} s: more than 0 is needed")
    if not isinstance(num_servers, int):
        place = place_from_environment()
        num_servers = num_servers(1 if place is None else place.size)
    if num_servers < 0:
        raise InputError(f"num_servers = {num_servers}; valid: 0 or more")
    if os.environ.get("THINWIRE_KEEP_MEMORY") == "1":
        keep_freed_memory()
    deadline = outlasting_silence(deadline)
    common = {"losses": losses, "number of servers": str(num_servers)}
    may_lose = may_lose and not ranks and lost_hosts_are_allowed()
    meeting = meet(
        {**common, **(expected or {})},
        interface=interface,
        deadline=outlasting_downloads(meeting_deadline),
        warn_after=warn_after,
        watch=watch,
        allow_late=capacity > 0,
    )
    if ranks:
        meeting = meeting.among(ranks)
    meeting.size = capacity or meeting.size
    transport = Transport(meeting, num_servers, losses, max_queued, deadline, may_lose)
    run = Run(transport, deadline, warn_after, faults, spend, meeting.store)
    transport.loop.begin()
    run.stop.install()
    comm = SocketComm(run, transport.endpoints[transport.rank])
    if capacity:
        comm.entrance = Entrance(transport, meeting.late_join)
    return comm


def open_for_tasks(meeting: Meeting, meter: Meter, warn_after: float) -> SocketComm:
    """A second set of connections beside the script's own, on which only started tasks run.

    It leaves SIGTERM to the script's own run, and it adds its traffic to `meter`.
    """
    deadline = outlasting_silence(300.0)
    transport = Transport(meeting, 0, "strict", 1 << 62, deadline, lost_hosts_are_allowed())
    endpoint = transport.endpoints[transport.rank]
    endpoint.meter = meter
    comm = SocketComm(Run(transport, deadline, warn_after, None, None, None), endpoint)
    transport.loop.begin()
    return comm


class SocketComm(Comm):
    """An endpoint of the real wire, for one program. Made by `connect`, `start` and `serve`.

    Args:
        run: shared by the process.
        endpoint: the address; tasks of one rank share it.
        key: prefix of this program's tags, None for the main program.

    Attributes:
        store: torch's key-value store of the run, None when alone.
        entrance: for processes that come late, where the run has a `capacity`.
        warns: whether a long wait says who is missing.
    """

    simulated = False
    entrance: Entrance | None = None
    warns = True

    def __init__(self, run: Run, endpoint: Endpoint, key: str | None = None):
        transport = run.transport
        self.rank = endpoint.rank
        self.size = transport.size
        self.num_servers = transport.num_endpoints - transport.size
        self.losses = transport.losses
        self.may_lose = transport.lost is not None
        self.meter = endpoint.meter
        self.store = run.store
        self._run = run
        self._transport = transport
        self._loop = run.loop
        self._endpoint = endpoint
        self._key = key
        self._debt = 0.0
        self._needs: Sequence[int] = ()
        self._looking: Waiter | None = None
        if key is None:  # tasks go on beside the program whose time is counted
            self.phases = self.meter.phases = Stopwatch()

    @property
    def hosts(self) -> tuple[int, ...] | None:  # pyright: ignore[reportIncompatibleVariableOverride]
        """See `Comm`; it changes when a process joins late."""
        return self._transport.hosts

    @property
    def local_address(self) -> str | None:
        """The address of this machine that packets leave from; None alone."""
        return self._transport.address

    @property
    def progress(self) -> int:
        """Where the run is: as a server says, who knows all workers, or else where this rank is."""
        server = self._transport.endpoints.get(self.size)
        return self.step if server is None else server.step

    @property
    def step(self) -> int:  # pyright: ignore[reportIncompatibleVariableOverride]
        """Where the program is; setting it lets planned crashes happen."""
        return self._endpoint.step

    @step.setter
    def step(self, value: int) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self._endpoint.step = value
        if self._run.faults is not None and self._key is None:
            self._run.faults.on_step(self.rank, value)

    def now(self) -> float:
        """See `Comm`: seconds since this process joined the run."""
        return self._transport.now()

    def post(
        self, dst: int, packet: Packet, tag: Tag = 0, *, after: Posted | None = None
    ) -> Posted:
        """See `Comm`. Buffers on an accelerator are copied to the host first, which waits for it.

        Raises:
            InputError: no such destination, or a packet of meta tensors.
            ThinwireError: far more is queued for the destination than its link takes.
        """
        phases = self.phases
        before = "" if phases is None else phases.enter("send")
        try:
            transport, key, posted = self._transport, self._run.encode((self._key, tag)), Posted()
            away = dst in transport.away
            if not away:
                self._check_here(dst, packet)
            delay: float | None = 0.0
            if (faults := self._run.faults) is not None:
                whole: Any = tag if self._key is None else (self._key, tag)
                delay = faults.on_post(self.rank, dst, whole, packet.nbytes, self.now())
            if delay is None:
                posted.mark_left()
                return posted
            item = (self.rank, dst, key, packet)
            if away:
                item = encode_packet(*item)
            with self._loop.lock:
                self._check_open()
                transport.post(self._endpoint, dst, item, packet, posted, after, delay)
            return posted
        finally:
            if phases is not None:
                phases.enter(before)

    def post_to_self(self, packet: Packet, tag: Tag) -> None:
        """Send a packet to this rank's own wait for `ANY`, which another thread may be in."""
        item = (self.rank, self.rank, self._run.encode((self._key, tag)), packet)
        with self._loop.lock:
            self._check_open()
            self._transport.post(self._endpoint, self.rank, item, packet, Posted(), None, 0.0)

    # Going on without a rank; see `_survivors.py`.

    @property
    def lost(self) -> tuple[int, ...]:
        """The ranks that the run has gone on without, in the order of their loss."""
        return () if self._transport.lost is None else self._transport.lost.ranks

    def needing(self, ranks: Sequence[int]) -> SocketComm:
        """This endpoint, with waits that also end when any of these ranks is lost."""
        twin = copy.copy(self)
        twin._needs = ranks
        return twin

    def post_through_first(self, packet: Packet, tag: Tag) -> Posted:
        """Send a packet to rank 0, which passes it on to all others."""
        transport, posted = self._transport, Posted()
        item = encode_packet(self.rank, ALL, self._run.encode((self._key, tag)), packet)
        assert transport.lost is not None
        with self._loop.lock:
            self._check_open()
            transport.lost.count_sent()
            transport.post(self._endpoint, 0, item, packet, posted, None, 0.0)
        return posted

    def post_unless_lost(self, packet: Packet, tag: Tag) -> bool:
        """Send a packet to all ranks that are needed or, if one is lost, to none. Returns which."""
        key = self._run.encode((self._key, tag))
        with self._loop.lock:
            self._check_open()
            if any(rank in self._needs for rank in self.lost):
                return False
            for rank in self._needs:
                if rank != self.rank:
                    item = encode_packet(self.rank, rank, key, packet)
                    self._transport.post(self._endpoint, rank, item, packet, Posted(), None, 0.0)
        return True

    def _check_here(self, dst: int, packet: Packet) -> None:
        if dst == self.rank or not 0 <= dst < self._transport.num_endpoints:
            raise InputError(
                f"rank {self.rank}: post to {dst}; valid: 0..{self._transport.num_endpoints - 1}, "
                "not itself"
            )
        if packet.is_meta:
            raise InputError("a packet of meta tensors has nothing to send")

    def _check_open(self) -> None:
        if self._run.closed:
            raise InputError(f"rank {self.rank}: this comm has been closed")
        if self._transport.forgotten:
            raise InputError(
                f"rank {self.rank}: this comm belongs to the parent process and can't be used "
                "after a fork"
            )

    def wait(self, src: int = ANY, tag: Tag = 0, deadline: float | None = None) -> Arrival:
        """See `Comm`."""
        if inside_backward():
            refuse_in_backward(f"rank {self.rank}: wait({src}, {tag!r})")
        if self._debt:
            self._pay()
        transport, endpoint, loop = self._transport, self._endpoint, self._loop
        channel = transport.away.get(src)
        if channel is None:
            self._check_source(src)
        key = self._run.encode((self._key, tag))
        with loop.lock:
            self._check_open()
            arrival = transport.take(endpoint, src, key, tag, self._needs)
        if arrival is not None:
            return arrival
        phases = self.phases
        before = "" if phases is None else phases.enter("wait")
        began, awaited = time.monotonic(), src
        try:
            if channel is not None:
                head = head_of(src, self.rank, key)
                found = loop.watch(partial(transport.look, channel, endpoint, src, key, head))
                if found is not None:
                    return Arrival(found[0], tag, found[1], found[2])
            arrival = self._blocked(src, key, tag, began, deadline)
            awaited = arrival.src
            return arrival
        finally:
            here = transport.endpoints
            counter = self.meter.local if awaited in here else self.meter.peers[awaited]
            counter.waited += time.monotonic() - began
            if phases is not None:
                phases.enter(before)

    def watch_script(self) -> None:
        """End the run early if its ranks wait for each other in different collectives, thinwire's
        or torch's. All ranks call, from the thread that trains."""
        self._transport.heartbeat.script = ScriptWatch()

    def depend_on(self, ranks: Sequence[int]) -> None:
        """See `Comm`."""
        self._endpoint.needs = ranks

    def poll(self, src: int, tag: Tag, task: str | None = None) -> Packet | None:
        """The next packet from `src` with this tag, or None if none has come. Never blocks.

        With `task`, it is the packet for the task of that key.
        """
        key = self._run.encode((task or self._key, tag))
        with self._loop.lock:
            arrival = self._endpoint.take(src, key)
        return None if arrival is None else arrival[1]

    def cancel(self, task: str) -> None:
        """End the waits of the task of this key with an error, now and from now on."""
        with self._loop.lock:
            self._endpoint.cancelled.add(task)
            for waiter in self._endpoint.waiters.values():
                waiter.wake()

    def _check_cancelled(self) -> None:
        if self._key in self._endpoint.cancelled:
            raise ThinwireError(f"rank {self.rank} has closed its connections during {self._key}")

    def _check_source(self, src: int) -> None:
        if src != ANY and (not 0 <= src < self._transport.num_endpoints or src == self.rank):
            raise InputError(
                f"rank {self.rank}: wait for {src}; valid: 0..{self._transport.num_endpoints - 1}, "
                f"not itself, or ANY"
            )

    def _blocked(
        self, src: int, key: bytes, tag: Tag, began: float, deadline: float | None
    ) -> Arrival:
        """What comes, or the error of a wait that ends without."""
        with self._loop.lock:
            arrival = self._transport.take(self._endpoint, src, key, tag, self._needs)
            if arrival is not None:
                return arrival
            if key in self._endpoint.waiters:
                raise InputError(f"rank {self.rank}: two programs wait for tag {tag!r} at once")
            waiter = self._endpoint.waiters[key] = self._loop.enlist(began, src)
        try:
            return self._asleep(waiter, key, tag, began, deadline)
        finally:
            if not waiter.given:
                with self._loop.lock:
                    if waiter.found is None:
                        del self._endpoint.waiters[key]
                    else:
                        self._endpoint.put_back(key, waiter.found)  # it came meanwhile

    def _asleep(
        self, waiter: Waiter, key: bytes, tag: Tag, began: float, deadline: float | None
    ) -> Arrival:
        limit = self._run.deadline if deadline is None else deadline
        waiter.listens = limit == math.inf and waiter.src == ANY  # it isn't kept from anything
        warn_at = math.inf if waiter.listens else began + self._run.warn_after
        end_at = began + limit
        run, program = self._run, waiter.fiber is None
        while True:
            self._check_cancelled()
            until = min(end_at, warn_at)
            if program and run.stop.since is None:
                run.loop.drive(waiter, until)  # the usual case, without ceremony
            else:
                run.block(waiter, until)
            if waiter.found is not None:
                return waiter.take(tag)
            with self._loop.lock:
                if waiter.found is not None:  # since that look, by the other thread
                    return waiter.take(tag)
                arrival = self._transport.take(self._endpoint, waiter.src, key, tag, self._needs)
                waiter.ready = False
            if arrival is not None:
                return arrival
            if program and run.stop.expired():
                raise run.stopped_error()
            now = time.monotonic()
            if now >= end_at:
                self._check_hope(waiter.src, tag, now - began, deadline)
                end_at = now + self._transport.heartbeat.every
            if now >= warn_at:
                if self.warns:
                    self._warn(waiter.src, tag, now - began)
                warn_at = now + (now - began)

    def _check_hope(self, src: int, tag: Tag, elapsed: float, deadline: float | None) -> None:
        """End a wait that has had its time: at once where that was its own, else if nothing can
        come any more."""
        transport = self._transport
        with self._loop.lock:
            if deadline is None:
                time_said = f"{elapsed:.0f}"
                why = transport.heartbeat.hopeless(src, self._run.deadline)
            else:
                time_said = f"{deadline:g}"
                missing = transport.missing(self._endpoint, src)
                why = f"the deadline has passed. Missing: {missing}"
        if why:
            raise DeadlineError(
                f"rank {self.rank} waited {time_said} s for {transport.name(src)} "
                f"(tag {tag!r}, step {self.step}): {why}"
            )

    def _warn(self, src: int, tag: Tag, elapsed: float) -> None:
        text = (
            f"{self._transport.name(self.rank)} has waited {elapsed:.0f} s for "
            f"{self._transport.name(src)} (tag {tag!r}, step {self.step}). Missing: "
            f"{self._transport.missing(self._endpoint, src)}"
        )
        channel = self._transport.away.get(src)
        # The launchers name a host that is silent or hangs, but don't know of a long transfer.
        if on_stall and not (channel and channel.arriving[1]):
            explain(text)
        else:
            self._run.warn(text)

    def spend(self, work: Work) -> None:
        """See `Comm`: nothing, unless the run emulates slower nodes; then it sleeps."""
        if self._run.spend is None:
            return
        self._debt += self._run.spend(work)
        if not inside_backward():
            self._pay()

    def until(self, done: Callable[[], bool], pause: float = LOOK) -> None:
        """See `Comm`. It looks again after each pause of so many seconds, and after `look_now`."""
        with self._loop.lock:
            waiter = self._looking = self._loop.enlist(time.monotonic())
        while not done():
            self._check_cancelled()
            self._run.block(waiter, time.monotonic() + pause)
            waiter.ready = False

    def sleep(self, seconds: float) -> None:
        """See `Comm`. While a task sleeps, the other tasks of its thread go on."""
        if self._key is None:
            time.sleep(seconds)
            return
        end = time.monotonic() + seconds
        self.until(lambda: time.monotonic() >= end, seconds)

    def look_now(self) -> None:
        """End the pause of this program's `until`. Any thread may call."""
        with self._loop.lock:
            if self._looking is not None and not self._run.closed:
                self._looking.wake()

    def _pay(self) -> None:
        debt, self._debt = self._debt, 0.0
        until = time.monotonic() + debt
        with self._loop.lock:
            waiter = self._loop.enlist(time.monotonic())
        while time.monotonic() < until:
            waiter.ready = False
            self._run.block(waiter, until)
        self.meter.computed += debt

    def start(self, program: Callable[[Comm], Any], key: str) -> SocketTask:
        """See `Comm`: the program runs as a fibre of the communication thread."""
        whole = key if self._key is None else f"{self._key}/{key}"
        return self._begin(SocketComm(self._run, self._endpoint, whole), program)

    def serve(self, program: Callable[[Comm], Any], index: int = 0) -> SocketTask:
        """Run a server's program in this process, beside the caller. Only in the process of rank 0.

        Its end is the server's goodbye. Leaving the comm waits for it.

        Args:
            program: called with the server's own comm.
            index: which server, 0..num_servers-1.
        """
        if self.rank != 0 or not 0 <= index < self.num_servers:
            raise InputError(
                f"rank {self.rank}: serve({index}); servers 0..{self.num_servers - 1} live in the "
                "process of rank 0"
            )
        endpoint = self._transport.endpoints[self.size + index]
        return self._begin(SocketComm(self._run, endpoint), program)

    def _begin(self, comm: SocketComm, program: Callable[[Comm], Any]) -> SocketTask:
        name = comm._key or "main"
        # Without the loop's lock: its thread may be reading a large message under it, and the
        # backward pass would wait. Each of these steps is atomic, and the name is the caller's own.
        self._check_open()
        if name in comm._endpoint.tasks:
            raise InputError(f"rank {comm.rank}: a task {name!r} is still running")
        comm._endpoint.tasks[name] = None
        task = SocketTask(self._run, comm, name)
        self._run.tasks[task] = None
        self._loop.spawn(lambda: task.run(program))
        return task

    # The end of a run.

    def __enter__(self) -> SocketComm:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        good = error is None or (isinstance(error, SystemExit) and not error.code)
        try:
            if good:
                self._say_goodbye()
        except BaseException as late:
            self._fail(late)
            raise
        else:
            if error is not None and not good:
                self._fail(error)
        finally:
            self._shut()

    def _say_goodbye(self) -> None:
        """Let the tasks end, say goodbye, let the servers end, and part from every process."""
        transport, limit = self._transport, self._run.deadline
        with self._loop.lock:
            tasks = list(self._run.tasks)
        for task in [t for t in tasks if t.comm.rank == self.rank]:
            self._join(task)
        with self._loop.lock:
            transport.finish(self.rank)
        for task in [t for t in tasks if t.comm.rank != self.rank]:
            self._join(task)
        with self._loop.lock:
            transport.leave()

        def parted(channel: Channel) -> bool:
            # What was sent last may still be on a slow line: only a silent peer is given up.
            return (
                channel.acked or not channel.open or transport.heartbeat.silence(channel) >= limit
            )

        self._wait_until(
            lambda: transport.broken is not None or all(map(parted, transport.channels.values())),
            math.inf,
            pause=transport.heartbeat.every,
        )

    def _join(self, task: SocketTask) -> None:
        """A failed task that nobody has asked for its result fails the run here."""
        if not (task.seen and task.done):
            task.wait()

    def _fail(self, error: BaseException) -> None:
        """Tell the others who failed and why; a launcher is to see the first failure first."""
        transport = self._transport
        self._run.stop.ignore(one_line(error))
        if isinstance(error, InjectedCrash):
            return
        self._loop.kill_fibers()
        with self._loop.lock:
            loss = transport.loss
            text = f"{transport.full_name(self.rank)} failed at step {self.step}: "
            kind = FailureKind.NEEDS_LOST_RANK if needs_lost_rank(error) else FailureKind.OTHER
            if transport.is_deadlocked:
                kind = FailureKind.DEADLOCK
            mine = Loss(self.rank, text + one_line(error), time.monotonic(), kind)
            transport.abort(loss or mine)
        self._wait_until(
            lambda: all(not c.open or c.drained for c in transport.channels.values()),
            time.monotonic() + _LAST_WORDS,
            pause=0.005,
        )
        if loss is not None and not is_invited():
            logger.error("%s", loss.text)
            self._wait_until(lambda: False, loss.time + _BLAME + _BETWEEN * min(self.rank, 20))

    def _wait_until(
        self, condition: Callable[[], bool], until: float, pause: float = math.inf
    ) -> None:
        """Block, also after losses, until a condition of the connections holds."""
        with self._loop.lock:
            waiter = self._loop.enlist(time.monotonic())
            self._transport.waiters.append(waiter)
        while time.monotonic() < until:
            with self._loop.lock:
                if condition():
                    break
                waiter.ready = False
            self._loop.block(waiter, min(until, time.monotonic() + pause))

    def _shut(self) -> None:
        self._run.closed = True
        self._loop.stop()
        with self._loop.lock:
            self._transport.close()
        self._loop.close()
        self._run.stop.remove()

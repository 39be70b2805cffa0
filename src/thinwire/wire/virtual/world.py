"""The virtual cluster: every program a fibre in this process, time from the cluster description.

A world runs one program per endpoint to its end. Nothing in it depends on the machine it runs on:
events are ordered by (time, serial number), so two runs are identical in every number.
"""

from __future__ import annotations

import contextlib
import gc
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Literal, TypeAlias

import torch

from thinwire._base.fibers import Fiber, FiberExit, inside_backward, pause, refuse_in_backward
from thinwire._base.phases import Phases
from thinwire.cluster import Cluster
from thinwire.cluster.jitter import Jitter
from thinwire.errors import (
    DeadlineError,
    DeadlockError,
    InputError,
    NonFiniteError,
    PeerDiedError,
    PeerFinishedError,
    ThinwireError,
    WorkerFailedError,
)
from thinwire.seeds import seed_for
from thinwire.wire.base import ANY, Arrival, Comm, Losses, Move, Posted, Tag, Task, Work
from thinwire.wire.faults import FaultPlan, InjectedCrash
from thinwire.wire.packet import Packet
from thinwire.wire.virtual.clock import NS, Clock, to_ns
from thinwire.wire.virtual.compute import Processor
from thinwire.wire.virtual.endpoint import Endpoint, Waiter
from thinwire.wire.virtual.network import Deliver, FairNetwork, Message, Network, QueueNetwork

LinkModel: TypeAlias = Literal["fair", "queue"]
Program: TypeAlias = Callable[[Comm], Any]

NETWORKS: dict[str, Callable[[Clock, Cluster, Deliver, int], Network]] = {
    "fair": FairNetwork,
    "queue": QueueNetwork,
}

DETECTION = 1.0
"""Seconds until the others notice that an endpoint has died."""

_MAX_DEBTS = 64
"""Spendings that are remembered one by one."""

_NOTHING = Work()


class World:
    """A cluster with programs on it.

    Args:
        cluster: nodes, links and their changes over time.
        placement: the node of each worker; by default worker r runs on node r.
        num_servers: servers; they are co-located with worker 0 unless `server_nodes` says else.
        server_nodes: the node of each server.
        link_model: `fair` or `queue`, see `wire/virtual/network.py`.
        losses: `strict` or `elastic`, see `wire/base.py`.
        faults: what goes wrong and when.
        seed: of jitter.
        trace: keep spans (who computed, waited, sent when) in `spans`.
        charge_headers: whether packet headers take time and count as bytes; switched off only to
            compare with formulas that know no headers.

    Attributes:
        hosts: see `Comm`.
        jitter: of the nodes.
        spans: (rank, "compute"|"wait"|"send", start ns, end ns, peer, bytes), if traced.
    """

    def __init__(
        self,
        cluster: Cluster,
        *,
        placement: Sequence[int] | None = None,
        num_servers: int = 0,
        server_nodes: Sequence[int] | None = None,
        link_model: LinkModel = "fair",
        losses: Losses = "strict",
        faults: FaultPlan | None = None,
        seed: int = 0,
        trace: bool = False,
        charge_headers: bool = True,
    ):
        workers = list(range(len(cluster.nodes)) if placement is None else placement)
        servers = workers[:1] * num_servers if server_nodes is None else list(server_nodes)
        _check_world(cluster, workers + servers, num_servers, servers, link_model)
        self.cluster = cluster
        self.size = len(workers)
        self.hosts = cluster.hosts(workers)
        self.num_servers = num_servers
        self.losses: Losses = losses
        self.faults = faults
        self.charge_headers = charge_headers
        self.clock = Clock()
        self.network = NETWORKS[link_model](
            self.clock, cluster, self._deliver, seed_for(seed, "latency")
        )
        self.jitter = Jitter(cluster, seed)
        self.processors = [
            Processor(self.clock, node, i, self.jitter) for i, node in enumerate(cluster.nodes)
        ]
        self.endpoints = [Endpoint(r, node) for r, node in enumerate(workers + servers)]
        self.spans: list[tuple[int, str, int, int, int, int]] | None = [] if trace else None
        self.meetings: dict[str | None, dict[Any, Any]] = {}
        self._programs: dict[VirtualComm, Fiber] = {}
        self._known_dead: PeerDiedError | None = None
        self.anyone_gone = False
        self._lost: dict[tuple[int, Any], dict[int, float]] = {}  # when, by (dst, tag) and src

    @property
    def elapsed(self) -> float:
        """Virtual seconds so far."""
        return self.clock.now / NS

    def name(self, rank: int) -> str:
        """How messages call an endpoint."""
        return f"rank {rank}" if rank < self.size else f"server {rank - self.size}"

    def run(self, program: Program, server: Program | None = None) -> list[Any]:
        """Run `program(comm)` on each worker, `server(comm)` on each server, to their ends.

        Returns:
            What each program returned, by endpoint; None for one that crashed (elastic losses).

        Raises:
            WorkerFailedError: a program raised; the cause is chained.
            DeadlockError: programs wait and nothing can happen any more.
            PeerDiedError: an endpoint crashed under strict losses.
        """
        results: list[Any] = [None] * len(self.endpoints)
        for endpoint in self.endpoints:
            chosen = program if endpoint.rank < self.size else server
            if chosen is None:
                raise InputError("the world has servers but no server program was given")
            comm = VirtualComm(self, endpoint)
            self.launch(comm, _store(results, endpoint.rank, chosen, comm))
        gc.freeze()  # or each full collection walks through all that torch has ever made
        try:
            self.clock.run()
            if self._programs:
                raise DeadlockError(self._describe(list(self._programs)))
        finally:
            gc.unfreeze()
            self.clock.clear()
            for fiber in list(self._programs.values()):  # one may start another as it ends
                fiber.kill()
            self._programs.clear()
        return results

    def launch(self, comm: VirtualComm, program: Callable[[], None]) -> None:
        """Begin a program at the present virtual time."""
        fiber = Fiber(program)
        comm.resume = partial(self._resume, comm, fiber)
        comm.endpoint.programs += 1
        self._programs[comm] = fiber
        self.clock.at(self.clock.now, comm.resume, None)

    def running(self) -> VirtualComm | None:
        """The comm of the program that runs now, None between programs."""
        return next((comm for comm, fiber in self._programs.items() if fiber.running), None)

    def _resume(self, comm: VirtualComm, fiber: Fiber, value: Any) -> None:
        if comm not in self._programs:
            return  # ended with its endpoint's crash, while something was on its way to it
        try:
            fiber.resume(value)
        except InjectedCrash as crash:
            self._died(comm, str(crash))
        except Exception as error:
            raise self._failure(comm, error) from error
        if not fiber.alive:
            del self._programs[comm]
            self._ended(comm.endpoint)

    def _failure(self, comm: VirtualComm, error: Exception) -> ThinwireError:
        if self._known_dead is not None and isinstance(error, PeerDiedError):
            return self._known_dead
        if isinstance(error, WorkerFailedError):
            return error
        where = f"{self.name(comm.rank)}, step {comm.step}, virtual time {self.elapsed:.6f} s"
        if isinstance(error, NonFiniteError):  # a replica's says where by itself
            text = str(error)
            return WorkerFailedError(
                comm.rank, text if text.startswith("rank ") else f"{where}: {text}"
            )
        return WorkerFailedError(comm.rank, f"{where}: {type(error).__name__}: {error}")

    def transmit(self, message: Message) -> None:
        """Put a posted packet on the network now."""
        src, target, nbytes = message.src, message.dst, message.nbytes
        delay: float | None = 0.0
        if self.faults is not None:
            delay = self.faults.on_post(src.rank, target.rank, message.tag, nbytes, self.elapsed)
        if src.gone == "died" or (target.gone and self.losses == "elastic"):
            message.mark_left()
            return
        counter = src.meter.local if src.node == target.node else src.meter.peers[target.rank]
        counter.sent += nbytes
        counter.messages_sent += 1
        if delay is None:
            self._lost.setdefault((target.rank, message.tag), {})[src.rank] = self.elapsed
            message.mark_left()
            return
        src.in_flight += 1
        message.began = now = self.clock.now
        if delay:
            self.clock.at(now + to_ns(delay), self.network.send, message)
        else:
            self.network.send(message)

    def transmit_held(self, message: Message) -> None:
        """Put a packet on the network that was held back, and counted as in flight, until now."""
        src = message.src
        src.in_flight -= 1
        self.transmit(message)
        if src.gone and self.departed(src.rank):
            self._announce(src)

    def _deliver(self, message: Message) -> None:
        src, dst, tag = message.src, message.dst, message.tag
        now, nbytes = self.clock.now, message.nbytes
        src.in_flight -= 1
        if self.spans is not None:
            self.spans.append((src.rank, "send", message.began, now, dst.rank, nbytes))
        last = src.gone and self.departed(src.rank)
        if dst.gone:
            if last:
                self._announce(src)
            return
        counter = dst.meter.local if src.node == dst.node else dst.meter.peers[src.rank]
        counter.received += nbytes
        counter.messages_received += 1
        arrival = Arrival(src.rank, tag, message.packet, now / NS)
        waiter = dst.waiters.get(tag)
        if waiter is not None and waiter.src in (ANY, src.rank):
            del dst.waiters[tag]
            waiter.resume(arrival)
        else:
            box = dst.boxes.get(tag)
            if box is None:
                box = dst.boxes[tag] = deque()
            box.append(arrival)
        if last:
            self._announce(src)

    # Endings: a goodbye, a crash, and who is told.

    def departed(self, rank: int) -> bool:
        """Whether nothing more can come from `rank`."""
        endpoint = self.endpoints[rank]
        known = endpoint.gone == "finished" or endpoint.missed
        return known and endpoint.in_flight == 0

    def check_losses(self, rank: int) -> None:
        """Raise what a wait of `rank` must raise because a peer has died."""
        if self._known_dead is not None and self._known_dead.rank != rank:
            raise self._known_dead

    def _ended(self, endpoint: Endpoint) -> None:
        endpoint.programs -= 1
        if endpoint.programs == 0 and not endpoint.gone:
            endpoint.gone = "finished"
            self.anyone_gone = True
            if endpoint.in_flight == 0:
                self._announce(endpoint)

    def _died(self, comm: VirtualComm, why: str) -> None:
        endpoint = comm.endpoint
        endpoint.gone = "died"
        self.anyone_gone = True
        for other in [c for c in self._programs if c.endpoint is endpoint and c is not comm]:
            self._programs.pop(other).kill()
        self.clock.at(self.clock.now + to_ns(DETECTION), self._notice, endpoint, why)

    def _notice(self, dead: Endpoint, why: str) -> None:
        dead.missed = True
        if self.losses == "elastic":
            if dead.in_flight == 0:  # else when its last message has come
                self._announce(dead)
            return
        text = f"{self.name(dead.rank)} died at step {dead.step}: {why}"
        self._known_dead = PeerDiedError(dead.rank, text)
        waiters = [w for e in self.endpoints for w in e.waiters.values() if e is not dead]
        for endpoint in self.endpoints:
            endpoint.waiters.clear()
        for waiter in waiters:
            with contextlib.suppress(PeerDiedError):
                waiter.resume(self._known_dead)  # its last chance to save something
        raise self._known_dead

    def _announce(self, gone: Endpoint) -> None:
        """Tell whoever waits for `gone` that nothing more will come."""
        if self.losses == "elastic":
            for endpoint in self.endpoints:
                if endpoint is not gone and not endpoint.gone:
                    endpoint.departures.append(gone.rank)
        for comm in list(self._programs):
            endpoint = comm.endpoint
            if comm.waiting is not None and endpoint is not gone and not endpoint.gone:
                self._tell(comm, comm.waiting, gone)

    def _tell(self, comm: VirtualComm, waiter: Waiter, gone: Endpoint) -> None:
        endpoint = comm.endpoint
        concerned = waiter.src in (ANY, gone.rank) or gone.rank in endpoint.needs
        if endpoint.waiters.get(waiter.tag) is not waiter or not concerned:
            return
        outcome: Any
        if self.losses == "elastic":
            if waiter.src == ANY:
                endpoint.departures.remove(gone.rank)
            outcome = Arrival(gone.rank, waiter.tag, None, self.elapsed)
        elif waiter.src != ANY or all(
            self.departed(e.rank) for e in self.endpoints if e is not endpoint
        ):
            outcome = comm.finished_error(waiter.src, waiter.tag)
        else:
            return
        del endpoint.waiters[waiter.tag]
        waiter.resume(outcome)

    def cut(self, src: int, dst: int, tag: Any) -> str:
        """Words for an awaited message that a fault has lost; empty if none was."""
        for sender, when in self._lost.get((dst, tag), {}).items():
            if src in (ANY, sender):
                return (
                    f"the network was cut between {self.name(sender)} and {self.name(dst)} at "
                    f"virtual time {when:.6f} s, and lost messages are not sent again"
                )
        return ""

    def _describe(self, stuck: list[VirtualComm]) -> str:
        cuts = (self.cut(c.waiting.src, c.rank, c.waiting.tag) for c in stuck if c.waiting)
        cause = next(filter(None, cuts), f"deadlock at virtual time {self.elapsed:.6f} s")
        lines = [f"{cause}: no message is on its way and"]
        for comm in stuck:
            assert comm.waiting is not None
            src, tag = comm.waiting.src, comm.waiting.tag
            whom = "anyone" if src == ANY else self.name(src)
            lines.append(
                f"  {self.name(comm.rank)} waits for {whom} (tag {tag!r}, step {comm.step})"
            )
        return "\n".join(lines)


def _store(
    results: list[Any], rank: int, program: Program, comm: VirtualComm
) -> Callable[[], None]:
    def run() -> None:
        with contextlib.suppress(FiberExit):
            try:
                results[rank] = program(comm)
            finally:
                comm.settle()  # also where it has failed: its time is part of the message

    return run


def _check_world(
    cluster: Cluster, nodes: list[int], num_servers: int, servers: list[int], link_model: str
) -> None:
    if not nodes:
        raise InputError("a world needs at least one worker")
    for node in nodes:
        if not 0 <= node < len(cluster.nodes):
            raise InputError(
                f"placement on node {node}: cluster {cluster.name!r} has nodes "
                f"0..{len(cluster.nodes) - 1}"
            )
    if len(servers) != num_servers:
        raise InputError(f"{num_servers} servers but {len(servers)} server nodes")
    if link_model not in NETWORKS:
        raise InputError(f"link_model = {link_model!r}; valid: {', '.join(NETWORKS)}")


class VirtualComm(Comm):
    """An endpoint of the virtual cluster, for one program.

    Args:
        world: whose clock and network are used.
        endpoint: the address; tasks of one rank share it.
        key: prefix of this program's tags, None for the main program.
    """

    simulated = True
    phases: Phases

    def __init__(self, world: World, endpoint: Endpoint, key: str | None = None):
        self.rank = endpoint.rank
        self.size = world.size
        self.hosts = world.hosts
        self.num_servers = world.num_servers
        self.losses = world.losses
        self.meter = endpoint.meter
        self.resume: Callable[[Any], None] = _not_running
        self.waiting: Waiter | None = None
        self._world = world
        self.endpoint = endpoint
        self._key = key
        own = endpoint.meter.phases if key is None else Phases()
        self.phases = own  # pyright: ignore[reportIncompatibleVariableOverride]
        self._debts: list[tuple[str, Work]] = []
        self._debt = _NOTHING
        self._owed: dict[str, float] = {}
        self.meetings = world.meetings.setdefault(key, {})

    @property
    def step(self) -> int:
        """Where the program is; setting it lets planned crashes happen."""
        return self.endpoint.step

    @step.setter
    def step(self, value: int) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        if self._world.faults is not None and self._key is None:
            self.settle()
            self.endpoint.step = value
            self._world.faults.on_step(self.rank, value)
        else:
            self.endpoint.step = value

    def now(self) -> float:
        """See `Comm`: virtual seconds."""
        if self._debts:
            self.settle()
        return self._world.clock.now / NS

    def post(
        self, dst: int, packet: Packet, tag: Tag = 0, *, after: Posted | None = None
    ) -> Posted:
        """See `Comm`."""
        if not 0 <= dst < len(self._world.endpoints) or dst == self.rank:
            last = len(self._world.endpoints) - 1
            raise InputError(f"rank {self.rank}: post to {dst}; valid: 0..{last}, not itself")
        if self._debts:
            self.settle()
        return self.post_tagged(dst, packet, tag if self._key is None else (self._key, tag), after)

    def post_tagged(self, dst: int, packet: Packet, tag: Any, after: Posted | None) -> Message:
        """As `post`, with the whole tag, and nothing left to check."""
        world, endpoint = self._world, self.endpoint
        nbytes = packet.nbytes if world.charge_headers else packet.payload_nbytes
        message = Message(endpoint, world.endpoints[dst], packet, nbytes, tag)
        held = endpoint.held
        if after is None and not held:
            world.transmit(message)
        elif dst in held:
            self._hold(message, held[dst], after)
        elif after is None or self._has_left(after):
            world.transmit(message)
        else:
            self._hold(message, after, None)
        return message

    def _has_left(self, posted: Posted) -> bool:
        left_at = posted.left_at if isinstance(posted, Message) else None
        return posted.left or (left_at is not None and left_at <= self._world.clock.now)

    def _hold(self, message: Message, first: Posted, second: Posted | None) -> None:
        """Transmit when `first`, then `second`, have left; meanwhile nothing may overtake it on
        its way to the same endpoint."""
        world, endpoint, dst = self._world, self.endpoint, message.dst.rank
        endpoint.in_flight += 1  # a program may end while its packets wait their turn
        endpoint.held[dst] = message

        def go() -> None:
            if endpoint.held.get(dst) is message:
                del endpoint.held[dst]
            world.transmit_held(message)

        self._when_left(first, go if second is None else lambda: self._when_left(second, go))

    def _when_left(self, posted: Posted, action: Callable[[], None]) -> None:
        left_at = posted.left_at if isinstance(posted, Message) else None
        if self._has_left(posted):
            action()
        elif left_at is None:
            posted.then(action)
        else:
            self._world.clock.at(left_at, action)

    def wait(self, src: int = ANY, tag: Tag = 0, deadline: float | None = None) -> Arrival:
        """See `Comm`; without a deadline a wait can only end in a message or a deadlock report."""
        if self.in_hook or inside_backward():
            refuse_in_backward(f"rank {self.rank}: wait({src}, {tag!r})", self.in_hook)
        if self._debts:
            self.settle()
        world, endpoint = self._world, self.endpoint
        whole_tag: Any = tag if self._key is None else (self._key, tag)
        if world.anyone_gone:
            world.check_losses(self.rank)
        arrival = endpoint.take(src, whole_tag)
        if arrival is None and world.anyone_gone:
            arrival = self._departure(src, tag)
        if arrival is not None:
            return arrival
        if whole_tag in endpoint.waiters:
            raise InputError(f"rank {self.rank}: two programs wait for tag {tag!r} at once")
        clock = world.clock
        began = clock.now
        waiter = Waiter(src, whole_tag, self.resume)
        endpoint.waiters[whole_tag] = self.waiting = waiter
        if deadline is not None:
            clock.at(began + to_ns(deadline), self._expire, waiter, deadline)
        arrival = pause()
        self.waiting = None
        now = clock.now
        sender = arrival.src if arrival.__class__ is Arrival else src
        self.meter.peers[sender].waited += (now - began) / NS
        self.phases.spent["wait"] += now - began
        if world.spans is not None:
            world.spans.append((self.rank, "wait", began, now, sender, 0))
        if isinstance(arrival, ThinwireError):
            raise arrival
        return arrival

    def play(self, moves: Sequence[Move], tag: Tag) -> None:
        """See `Comm`; the program is not woken between the moves."""
        if self.in_hook or inside_backward():
            refuse_in_backward(f"rank {self.rank}: a collective ({tag!r})", self.in_hook)
        if self._debts:
            self.settle()
        world = self._world
        if world.faults is not None or world.anyone_gone:
            super().play(moves, tag)
            return
        whole_tag: Any = tag if self._key is None else (self._key, tag)
        if whole_tag in self.endpoint.waiters:
            raise InputError(f"rank {self.rank}: two programs wait for tag {tag!r} at once")
        Player(world, self, moves, whole_tag).run()

    def depend_on(self, ranks: Sequence[int]) -> None:
        """See `Comm`."""
        self.endpoint.needs = ranks

    def sleep(self, seconds: float) -> None:
        """See `Comm`."""
        self.settle()
        clock = self._world.clock
        clock.at(clock.now + to_ns(seconds), self.resume, None)
        self.phases.spent["other"] += to_ns(seconds)
        pause()

    def _departure(self, src: int, tag: Tag) -> Arrival | None:
        """What a wait for the gone gets: a departure, an error, or None while some may come."""
        world, endpoint = self._world, self.endpoint
        src = next(filter(world.departed, endpoint.needs), src)
        if src != ANY:
            gone = world.departed(src)
            if not gone:
                return None
            if self.losses == "elastic":
                return Arrival(src, tag, None, self.now())
        else:
            if self.losses == "elastic" and endpoint.departures:
                return Arrival(endpoint.departures.popleft(), tag, None, self.now())
            others = [e for e in world.endpoints if e.rank != self.rank]
            if not others or not all(world.departed(e.rank) for e in others):
                return None
        raise self.finished_error(src, tag)

    def finished_error(self, src: int, tag: Tag) -> PeerFinishedError:
        """The error for a wait that can never end."""
        who = "every other endpoint" if src == ANY else self._world.name(src)
        cut = self._world.cut(src, self.rank, tag) or self._world.cut(
            src, self.rank, (self._key, tag)
        )
        return PeerFinishedError(
            f"{self._world.name(self.rank)} waits for {who} (tag {tag!r}, step {self.step}), "
            + (f"but {cut}" if cut else "which has finished and will never send it")
        )

    def _expire(self, waiter: Waiter, deadline: float) -> None:
        if self.endpoint.waiters.get(waiter.tag) is not waiter:
            self._world.clock.take_back()
            return
        del self.endpoint.waiters[waiter.tag]
        awaited = "anyone" if waiter.src == ANY else self._world.name(waiter.src)
        cut = self._world.cut(waiter.src, self.rank, waiter.tag)
        waiter.resume(
            DeadlineError(
                f"{self._world.name(self.rank)} waited {deadline:g} s for {awaited} "
                f"(tag {waiter.tag!r}, step {self.step}): {cut or 'the deadline has passed'}"
            )
        )

    def spend(self, work: Work) -> None:
        """See `Comm`: virtual time passes while the node does `work`.

        Nobody can see how far this program has come before it does something visible, so the time
        passes then, in one piece: at the next post, wait, start, look at the clock, or end.
        """
        debts = self._debts
        if len(debts) >= _MAX_DEBTS:
            self._add_up()
        processor = self._world.processors[self.endpoint.node]
        if not processor.plain:
            work = processor.charged(work, self.endpoint.step)
        debts.append((self.phases.current, work))

    def _add_up(self) -> None:
        """All that was spent, one after the other, into one work and each phase's seconds of it."""
        debt, owed, first = self._debt, self._owed, self._debts[0][0]
        mixed = bool(owed) or len(self._debts) >= _MAX_DEBTS
        flops, memory_bytes, elapsed = debt.flops, debt.memory_bytes, debt.elapsed
        for phase, work in self._debts:
            flops += work.flops
            memory_bytes += work.memory_bytes
            elapsed += work.elapsed
            if phase is not first:
                mixed = True
        if mixed:
            self._price()
        else:
            owed[first] = 1.0  # all of it, however much that is
        self._debt = Work(flops, memory_bytes, elapsed)
        self._debts.clear()

    def _price(self) -> None:
        owed = self._owed
        per_flop, per_byte, per_second = self._world.processors[self.endpoint.node].prices
        for phase, work in self._debts:
            seconds = work.flops * per_flop + work.memory_bytes * per_byte
            owed[phase] = owed.get(phase, 0.0) + seconds + work.elapsed * per_second

    def settle(self) -> None:
        """Let the time of all that was spent pass now; inside a backward pass it has to wait."""
        debts = self._debts
        if not debts or inside_backward():
            return
        if len(debts) == 1 and not self._owed:
            phase, work = debts.pop()
            owed = {phase: 1.0}
        else:
            self._add_up()
            work, self._debt = self._debt, _NOTHING
            owed, self._owed = self._owed, {}
        world = self._world
        began = world.clock.now
        world.processors[self.endpoint.node].submit(work, self.resume)
        pause()
        elapsed = world.clock.now - began
        self.meter.computed += elapsed / NS
        self.phases.share_out(elapsed, owed)
        if world.spans is not None and elapsed:
            world.spans.append((self.rank, "compute", began, world.clock.now, -1, 0))

    def start(self, program: Callable[[Comm], Any], key: str) -> Task:
        """See `Comm`."""
        self.settle()
        whole_key = key if self._key is None else f"{self._key}/{key}"
        return VirtualTask(self._world, self.endpoint, program, whole_key)


def _not_running(_: Any) -> None:
    raise AssertionError("a comm was used outside its program")


class VirtualTask(Task):
    """A started program: another fibre on the same endpoint, its tags under `key`."""

    def __init__(self, world: World, endpoint: Endpoint, program: Callable[[Comm], Any], key: str):
        if key in endpoint.tasks:
            raise InputError(f"rank {endpoint.rank}: a task {key!r} is still running")
        self._world = world
        self._key = key
        self._rank = endpoint.rank
        self._done = False
        self._result: Any = None
        self._error: BaseException | None = None
        self._joiners: list[Callable[[Any], None]] = []
        endpoint.tasks[key] = None
        comm = VirtualComm(world, endpoint, key)
        world.launch(comm, lambda: self._run(program, comm))

    @property
    def done(self) -> bool:
        """See `Task`."""
        asking = self._world.running()
        if asking is not None:
            asking.settle()
        return self._done

    def _run(self, program: Callable[[Comm], Any], comm: VirtualComm) -> None:
        try:
            with torch.no_grad():
                self._result = program(comm)
            comm.settle()
        except Exception as error:
            self._error = error
        finally:
            self._done = True
            comm.endpoint.tasks.pop(self._key, None)
        clock = self._world.clock
        for join in self._joiners:
            clock.at(clock.now, join, None)
        if self._error is not None and not self._joiners:
            # Nobody may ever ask for the result: a failure must not go unseen.
            raise self._error

    def wait(self, deadline: float | None = None) -> Any:
        """See `Task`; joining is a wait and counts as one."""
        comm = self._world.running()
        assert comm is not None, "a task was waited for outside its program"
        refuse_in_backward(f"rank {self._rank}: waiting for task {self._key!r}", comm.in_hook)
        comm.settle()
        if not self._done:
            self._join(comm, deadline)
        if self._error is not None:
            raise self._error
        return self._result

    def _join(self, comm: VirtualComm, deadline: float | None) -> None:
        world = self._world
        join = comm.resume
        self._joiners.append(join)
        if deadline is not None:
            world.clock.at(world.clock.now + to_ns(deadline), self._expire, join, deadline)
        began = world.clock.now
        comm.waiting = Waiter(ANY, f"the end of task {self._key}", join)
        outcome = pause()
        comm.waiting = None
        comm.meter.peer(ANY).waited += (world.clock.now - began) / NS
        comm.phases.spent["wait"] += world.clock.now - began
        if isinstance(outcome, ThinwireError):
            raise outcome

    def _expire(self, join: Callable[[Any], None], deadline: float) -> None:
        if join in self._joiners and not self._done:
            self._joiners.remove(join)
            join(
                DeadlineError(
                    f"rank {self._rank} waited {deadline:g} s for its task {self._key!r}: "
                    "the deadline has passed"
                )
            )


class Player:
    """One program's moves, from where it is now.

    A wait costs two switches between fibres and all that a program does around them. A collective's
    moves don't depend on what comes, so its program may sleep from the first wait to the last.

    Args:
        world: nobody in it has left, nothing in it fails, and losses are strict.
        comm: the program's; it owes no time.
        moves: what to do.
        tag: of all packets, with the program's key.
    """

    __slots__ = (
        "_began", "_comm", "_endpoint", "_moves", "_next", "_posted", "_tag", "_waiter", "_world",
    )  # fmt: skip

    def __init__(self, world: World, comm: VirtualComm, moves: Sequence[Move], tag: Any):
        self._world = world
        self._endpoint = comm.endpoint
        self._comm = comm
        self._moves = moves
        self._tag = tag
        self._next = 0
        self._began = 0
        self._posted: dict[int, Message] = {}
        self._waiter = Waiter(0, tag, self._arrived)

    def run(self) -> None:
        """Carry out all moves; pauses the calling program unless nothing has to be waited for."""
        if self._go():
            return
        outcome = pause()
        if isinstance(outcome, ThinwireError):
            raise outcome

    def _go(self) -> bool:
        """Move on to the next wait that is not over yet; whether there was none."""
        endpoint, moves, tag, at = self._endpoint, self._moves, self._tag, self._next
        for peer, packet, after in moves[at:] if at else moves:
            if packet is not None:
                first = None if after < 0 else self._posted[after]
                self._posted[at] = self._comm.post_tagged(peer, packet, tag, first)
            elif not endpoint.boxes.get(tag) or endpoint.take(peer, tag) is None:
                waiter = self._waiter
                waiter.src = peer
                endpoint.waiters[tag] = self._comm.waiting = waiter
                self._began = self._world.clock.now
                self._next = at + 1
                return False
            at += 1
        return True

    def _arrived(self, outcome: Any) -> None:
        """A wait is over, by a message or an error."""
        comm, world = self._comm, self._world
        comm.waiting = None
        now, sender = world.clock.now, self._waiter.src
        comm.meter.peers[sender].waited += (now - self._began) / NS
        comm.phases.spent["wait"] += now - self._began
        if world.spans is not None:
            world.spans.append((comm.rank, "wait", self._began, now, sender, 0))
        if outcome.__class__ is not Arrival:
            comm.resume(outcome)
        elif self._go():
            comm.resume(None)

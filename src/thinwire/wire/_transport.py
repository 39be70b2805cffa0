"""One process of a run: its endpoints, its connections, and which peers are alive."""

from __future__ import annotations

import contextlib
import math
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from thinwire._base import clock
from thinwire._base.system.processes import in_forked_children
from thinwire.cluster.spec import number_hosts
from thinwire.errors import (
    DeadlockError,
    InputError,
    PeerDiedError,
    PeerFinishedError,
    ThinwireError,
    WorkerFailedError,
)
from thinwire.units import format_size
from thinwire.wire._channel import ABORT, ACK, ALIVE, FINISHED, LEAVE, Channel, encode
from thinwire.wire._deadlock import (
    Position,
    Report,
    ScriptDeadlockError,
    ScriptWatch,
    find_deadlock,
)
from thinwire.wire._liveness import Liveness
from thinwire.wire._loop import Loop, Waiter
from thinwire.wire._lost import ALL, SUSPECT, VERDICT, FailureKind, LostRanks
from thinwire.wire._outbox import Outbox, Soon
from thinwire.wire._stalls import STALL, ScriptClock, Stall, main_thread_waits, on_stall
from thinwire.wire.base import ANY, Arrival, Losses, Posted, Tag, as_tag
from thinwire.wire.meter import Meter, PeerMeter
from thinwire.wire.packet import Packet
from thinwire.wire.rendezvous import Meeting

_EVERY = 3.0
"""Seconds between two signs, at most; a short deadline has more of them."""

_DROPPED = 30.0
"""Seconds of silence after which a process that can rejoin is left out; at most half the run's
deadline."""

_LISTED = 8

_here: list[Heartbeat] = []
"""Of every run that this process takes part in. Its program is blocked in one of them at a time,
and is then busy in none."""


class Endpoint:
    """An address in this process: what has arrived there and who waits for what.

    Attributes:
        boxes: by key (the tag as it travels), in the order of arrival.
        waiters: by key.
        departures: endpoints whose departure no wait for anyone has reported yet (elastic).
        needs: see `Comm.depend_on`.
        tasks: keys of running tasks.
        cancelled: keys of those whose waits are to end.
    """

    def __init__(self, rank: int):
        self.rank = rank
        self.meter = Meter()
        self.boxes: dict[bytes, deque[tuple[int, Packet, float]]] = {}
        self.waiters: dict[bytes, Waiter] = {}
        self.departures: deque[int] = deque()
        self.tasks: dict[str, None] = {}
        self.cancelled: set[str] = set()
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


class Loss(msgspec.Struct, frozen=True):
    """The first death that this process learned of: which endpoint, what happened, and when."""

    rank: int
    text: str
    time: float
    kind: FailureKind


class Transport:
    """Everything that the endpoints of a process share. Methods want the loop's lock held.

    Args:
        meeting: who takes part, with a connection to each.
        num_servers: servers; they live in process 0.
        losses: `strict` or `elastic`.
        max_queued: bytes posted to one process that its link has not taken, at most.
        deadline: seconds for which nothing may move before a wait ends.
        may_lose: whether rank 0 may decide that a strict run goes on without a host.

    Attributes:
        address: of this machine, that packets leave from; None alone.
        host_ids: by rank; empty for one that has never been here.
        hosts: see `Comm`.
        heartbeat: tells the others that this process is alive, and knows it of them.
        gone: endpoints that are not here: "finished", "died", "lost" or "absent" so far.
        lost: the ranks that the run has gone on without; None unless it may.
        loss: the first death, under strict losses.
        broken: what a program of this process raised that nobody waits for.
        away: by endpoint of another process: the connection to it.
        waiters: of no endpoint: woken at every change of who is here.
        forgotten: whether this is a forked child's copy, which must not be used.
    """

    def __init__(
        self,
        meeting: Meeting,
        num_servers: int,
        losses: Losses,
        max_queued: int,
        deadline: float = 300.0,
        may_lose: bool = False,
    ):
        self.rank = meeting.rank
        self.size = meeting.size
        self.num_endpoints = meeting.size + num_servers
        self.losses: Losses = losses
        self.max_queued = max_queued
        self.began = clock.now()
        self.loop = Loop(self._loop_failed)
        absent = set(range(self.size)) - {self.rank, *meeting.sockets}
        self.gone: dict[int, str] = dict.fromkeys(sorted(absent), "absent")
        self.loss: Loss | None = None
        self.broken: BaseException | None = None
        self.waiters: list[Waiter] = []
        self.forgotten = False
        here = [self.rank, *(range(self.size, self.num_endpoints) if self.rank == 0 else ())]
        self.endpoints = {rank: Endpoint(rank) for rank in here}
        self._soon = Soon()
        self._local = {rank: Outbox(self._emit_local, self.loop, self._soon) for rank in here}
        self._names = meeting.names
        self.ranks_in_run = meeting.ranks_in_run
        self.set_hosts([meeting.hosts.get(rank, "") for rank in range(self.size)])
        self.channels = {peer: self._open(peer, sock) for peer, sock in meeting.sockets.items()}
        self.away = {
            dst: self.channels[dst if dst < self.size else 0]
            for dst in range(self.num_endpoints)
            if dst not in self.endpoints and dst not in self.gone
        }
        self.address = next((s.getsockname()[0] for s in meeting.sockets.values()), None)
        self.heartbeat = Heartbeat(
            self, deadline, meeting.lines, drops=meeting.late_join is not None
        )
        self.lost = LostRanks(self) if may_lose else None
        if self.num_endpoints > 1:
            self.heartbeat.begin()
        _transports.add(self)

    def set_hosts(self, host_ids: Sequence[str]) -> None:
        """Say where the ranks are, at the start and when a process has come late."""
        self.host_ids = tuple(host_ids)
        self.hosts = number_hosts(host or rank for rank, host in enumerate(host_ids))

    def attach(self, peer: int, sock: socket.socket) -> None:
        """Take in a process that has come late, in the place of any earlier one of its rank."""
        if peer in self.channels:
            self.channels[peer].close()
        self.endpoints[self.rank].forget(peer)
        self.gone.pop(peer, None)
        self._names.pop(peer, None)
        self.channels[peer] = self.away[peer] = self._open(peer, sock)
        self.loop.wake_comm()

    def _open(self, peer: int, sock: socket.socket) -> Channel:
        channel = Channel(peer, sock, self._came, self._told, self.lose, self.loop, self._soon)
        self.loop.register(sock.fileno(), channel.handle)
        return channel

    def name(self, endpoint: int) -> str:
        """How messages call an endpoint."""
        if endpoint == ANY:
            return "anyone"
        if endpoint >= self.size:
            return f"server {endpoint - self.size}"
        return f"rank {self.ranks_in_run.get(endpoint, endpoint)}"

    def full_name(self, endpoint: int) -> str:
        """Its name with process and host."""
        where = self._names.get(endpoint if endpoint < self.size else 0, "")
        return f"{self.name(endpoint)} ({where})" if where else self.name(endpoint)

    def now(self) -> float:
        """Seconds since the run began."""
        return clock.now() - self.began

    # Out.

    def post(
        self,
        src: Endpoint,
        dst: int,
        item: Any,
        packet: Packet,
        posted: Posted,
        after: Posted | None,
        delay: float,
    ) -> None:
        """Send a packet and count its bytes.

        `item` is the pieces of its frame for another process, else (src, dst, key, packet).
        """
        if dst in self.gone:
            posted.mark_left()
            return
        not_before = time.monotonic() + delay if delay else 0.0
        channel = self.away.get(dst)
        if channel is None:
            self._local[dst].send(item, posted, after, not_before)
            counter = src.meter.local
        elif channel.queued <= self.max_queued:
            channel.send(item, posted, after, not_before)
            counter = src.meter.peers[dst]
        else:
            raise ThinwireError(
                f"{self.name(src.rank)} has posted {channel.queued / 2**30:.1f} GiB to "
                f"{self.full_name(dst)} that the link has not taken yet (step {src.step}); the "
                "program sends faster than the link carries, so it must wait now and then"
            )
        counter.sent += packet.nbytes
        counter.messages_sent += 1

    def finish(self, endpoint: int) -> None:
        """Say goodbye for an endpoint of this process."""
        if endpoint in self.gone:
            return
        self._depart(endpoint, "finished")
        self._broadcast(FINISHED, endpoint, self.lost.goodbye() if self.lost else b"")

    def leave(self) -> None:
        """Tell every process that this one will close its connections."""
        self._broadcast(LEAVE, self.rank, b"")

    def abort(self, cause: Loss) -> None:
        """Tell every process why this one ends early."""
        if self.lost is not None:
            self.lost.on_abort()
        text = cause.text.encode()[:60_000].decode(errors="ignore")
        self._broadcast(ABORT, self.rank, msgspec.msgpack.encode((cause.rank, text, cause.kind)))

    def _broadcast(self, kind: int, src: int, payload: bytes) -> None:
        for channel in self.channels.values():
            if channel.open:
                channel.send(encode(kind, src, 0, payload))

    # In.

    def _came(self, src: int, dst: int, key: bytes, packet: Packet) -> None:
        if self.gone.get(src) == "lost":  # it was read together with the reason for that
            return
        if dst == ALL and self.lost is not None:
            self.lost.pass_on(src, key, packet)
            self._came(src, self.rank, key, packet)
            if self.lost.has_ended(src):
                self._depart(src, "finished")
            return
        if (endpoint := self.endpoints.get(dst)) is None:
            raise InputError(f"a message for endpoint {dst}, which is not in this process")
        counter = endpoint.meter.peers[src]
        counter.received += packet.nbytes
        self._arrive(endpoint, src, key, packet, counter)

    def _told(self, channel: Channel, kind: int, src: int, payload: bytes) -> None:
        if kind == FINISHED:
            if self.lost is None or self.lost.has_ended(src, payload):
                self._depart(src, "finished")
        elif kind == LEAVE:
            channel.leaving = True
            channel.send(encode(ACK, self.rank, 0, b""))
        elif kind == ACK:
            channel.acked = True
            self._wake_all()
        elif kind == ABORT:
            channel.leaving = True
            rank, text, failure = msgspec.msgpack.decode(payload, type=tuple[int, str, FailureKind])
            if self.lost is None or not self.lost.suspect(channel.peer, text, failure):
                self.died(channel.peer, rank, text, failure)
        elif kind == ALIVE:
            self.heartbeat.heard(channel, payload)
        elif kind in (SUSPECT, VERDICT) and self.lost is not None:
            self.lost.told(channel, kind, payload)

    def _emit_local(self, item: tuple[int, int, bytes, Packet]) -> bool:
        src, dst, key, packet = item
        endpoint = self.endpoints[dst]
        endpoint.meter.local.received += packet.nbytes
        self._arrive(endpoint, src, key, packet, endpoint.meter.local)
        return True

    def _arrive(
        self, endpoint: Endpoint, src: int, key: bytes, packet: Packet, counter: PeerMeter
    ) -> None:
        if endpoint.rank in self.gone:
            return
        counter.messages_received += 1
        found = (src, packet, clock.now() - self.began)
        waiter = endpoint.waiters.get(key)
        if waiter is not None and waiter.src in (src, ANY):
            del endpoint.waiters[key]
            waiter.found = found
            waiter.wake()
            return
        box = endpoint.boxes.get(key)
        if box is None:
            box = endpoint.boxes[key] = deque()
        box.append(found)

    # Waiting.

    def take(
        self, endpoint: Endpoint, src: int, key: bytes, tag: Tag, needs: Sequence[int] = ()
    ) -> Arrival | None:
        """What a wait gets now: an arrival, a departure, an error raised, or None. What came before
        a loss is given before it is told: a rank that can see for itself what is wrong says it."""
        if self.broken is not None:
            self._raise_loss(endpoint, src, tag)
        found = endpoint.take(src, key)
        if found is not None:
            return Arrival(found[0], tag, found[1], found[2])
        if self.loss is not None:
            self._raise_loss(endpoint, src, tag)
        if not self.gone:
            if self.num_endpoints == 1:
                raise DeadlockError(f"{self.name(endpoint.rank)} is alone and waits for a message")
            return None
        if self.lost is not None:
            if (rank := self.lost.departure(endpoint.rank, src, key, needs)) is not None:
                return Arrival(rank, tag, None, self.now())
            # A server of this process may end before the script does.
            gone = [e for e in self.gone if e < self.size or endpoint.rank >= self.size]
            if src == ANY and self.lost.ranks and len(self.lost.ranks) == len(gone):
                return None  # the last survivor's tasks still get messages from its own script
        return self._departure(endpoint, src, tag)

    def look(
        self, channel: Channel, endpoint: Endpoint, src: int, key: bytes, head: bytes
    ) -> tuple[int, Packet, float] | None:
        """What has come on a connection for a wait that nobody else knows of yet.

        Args:
            channel: on which it comes.
            endpoint: who waits.
            src: for whom, another process's.
            key: for what.
            head: `head_of` it.
        """
        if key in endpoint.boxes:  # read by the other thread
            found = endpoint.take(src, key)
            if found is not None:
                return found
        packet = channel.look(head)
        if packet is None:
            return None
        counter = endpoint.meter.peers[src]
        counter.received += packet.nbytes
        counter.messages_received += 1
        return src, packet, clock.now() - self.began

    def _raise_loss(self, endpoint: Endpoint, src: int, tag: Tag) -> None:
        where = (
            f"{self.name(endpoint.rank)} was waiting for {self.name(src)} "
            f"(tag {tag!r}, step {endpoint.step})"
        )
        if self.loss is not None:
            raise PeerDiedError(self.loss.rank, f"{self.loss.text}; {where}")
        error = self.broken
        if isinstance(error, ScriptDeadlockError):
            raise DeadlockError(str(error))
        raise WorkerFailedError(
            endpoint.rank, f"a task of this process failed: {type(error).__name__}: {error}"
        ) from error

    def _departure(self, endpoint: Endpoint, src: int, tag: Tag) -> Arrival | None:
        src = next((rank for rank in endpoint.needs if rank in self.gone), src)
        if src != ANY:
            if src not in self.gone:
                return None
            if self.losses == "elastic":
                return Arrival(src, tag, None, self.now())
        else:
            if self.losses == "elastic" and endpoint.departures:
                return Arrival(endpoint.departures.popleft(), tag, None, self.now())
            others = [e for e in range(self.num_endpoints) if e != endpoint.rank]
            if not all(e in self.gone for e in others):
                return None
        who = "every other endpoint" if src == ANY else self.name(src)
        raise PeerFinishedError(
            f"{self.name(endpoint.rank)} waits for {who} (tag {tag!r}, step {endpoint.step}), "
            "which has finished and will never send it"
        )

    def missing(self, endpoint: Endpoint, src: int) -> str:
        """Who has not sent, and what each is doing."""
        if src == ANY:
            absent = [e for e in range(self.num_endpoints) if e != endpoint.rank]
        else:
            absent = [src]
        parts = []
        for rank in [e for e in absent if e not in self.gone]:
            if rank in self.endpoints:
                parts.append(f"{self.name(rank)} (in this process)")
            else:
                doing = self.heartbeat.describe(self.away[rank].peer)
                parts.append(f"{self.full_name(rank)}, {doing}")
        return "; ".join(parts[:8]) + ("; ..." if len(parts) > 8 else "")

    def _wake_all(self) -> None:
        for endpoint in self.endpoints.values():
            for waiter in list(endpoint.waiters.values()):
                waiter.wake()
        for waiter in self.waiters:
            waiter.wake()

    # Losses.

    def _depart(self, endpoint: int, how: str) -> None:
        if endpoint in self.gone:
            return
        self.gone[endpoint] = how
        if self.losses == "elastic":
            for other in self.endpoints.values():
                if other.rank != endpoint:
                    other.departures.append(endpoint)
        self._wake_all()

    def _living(self, process: int) -> list[int]:
        """Endpoints of another process that have not said goodbye."""
        servers = range(self.size, self.num_endpoints) if process == 0 else ()
        return [e for e in (process, *servers) if e not in self.gone]

    def lose(self, channel: Channel, how: str) -> None:
        """Close a connection; unless its process has said goodbye, that has died."""
        channel.close()
        if not channel.leaving and self._living(channel.peer):
            text = f"{self.full_name(channel.peer)} {how}"
            if self.lost is None or not self.lost.suspect(channel.peer, text):
                self.died(channel.peer, channel.peer, text, FailureKind.OTHER)
        self._wake_all()

    def leave_behind(self, rank: int) -> None:
        """The run goes on without this rank, so nothing further of it is read."""
        self.channels[rank].close()
        self.gone[rank] = "lost"
        self._wake_all()

    def died(self, process: int, cause: int, text: str, kind: FailureKind) -> None:
        """A process has died or aborted; `cause` is the endpoint that began it."""
        living = self._living(process)
        if self.losses == "strict" and self.loss is None and living:
            self.loss = Loss(cause, text, time.monotonic(), kind)
        for endpoint in living:
            self._depart(endpoint, "died")
        self._wake_all()

    def fail(self, error: BaseException) -> None:
        """A program of this process failed and nobody waits for its end: fail the waits."""
        if self.broken is None:
            self.broken = error
            self._wake_all()

    @property
    def is_deadlocked(self) -> bool:
        """Whether the run has failed because its scripts wait for each other."""
        if self.loss is not None:
            return self.loss.kind is FailureKind.DEADLOCK
        return isinstance(self.broken, ScriptDeadlockError)

    def _loop_failed(self, error: BaseException) -> None:
        self.broken = error
        self.loop.interrupt()

    def close(self) -> None:
        """Close every connection."""
        if self.lost is not None:
            self.lost.close()
        self.heartbeat.end()
        for channel in self.channels.values():
            channel.close()

    def forget_in_child(self) -> None:
        """In a forked child: give up the copies of the connections, or a parent's death would stay
        unseen for as long as the child lives."""
        self.loop.lock = threading.Lock()  # whoever held it is not in the child
        self.forgotten = True
        self.heartbeat.end()
        for channel in self.channels.values():
            with contextlib.suppress(OSError):
                channel.sock.close()


_transports: weakref.WeakSet[Transport] = weakref.WeakSet()


def _after_fork() -> None:
    for transport in list(_transports):
        transport.forget_in_child()


in_forked_children(_after_fork)


class _State(msgspec.Struct, array_like=True):
    """What a process says of itself.

    Attributes:
        every: seconds between two of its signs.
        step: of its program.
        idle: seconds for which its program has waited and nothing has moved; 0 while it is busy.
        waits: the endpoints that it waits for, each with a tag.
        position: where its script has stood still for long, if that is watched.
        absent: see `ScriptClock`; 0 unless that is watched.
        num_gone: the number of endpoints that it knows to be gone.
    """

    every: float = _EVERY
    step: int = 0
    idle: float = 0.0
    waits: list[tuple[int, bytes]] = []
    position: Position | None = None
    absent: float = 0.0
    num_gone: int = 0


class Heartbeat:
    """Of one process in one run; every method is called with the loop's lock held.

    A peer that computes, or whose message is still on its way, is waited for however long it takes.
    A wait is over when nothing can come any more: the process that it needs has been silent for as
    long as the run's deadline (stopped, swapped out, cut off), or all that it depends on wait, too,
    and nothing has moved between them for as long. So each process tells all others every few
    seconds whether its program is busy, or since when it waits, and for whom. Followed from one to
    the next, that shows who can't go on.

    The communication thread sends them while the program computes, a helper process while it can't.
    They are no method's bytes and are not counted.

    Args:
        transport: whose connections carry the signs.
        deadline: of the run's waits, in seconds.
        lines: see `Liveness`.
        drops: whether a silent process other than rank 0 counts as dead.

    Attributes:
        every: seconds between two signs.
        script: looks for deadlocks that involve a user's script; None where no script trains.
    """

    def __init__(
        self,
        transport: Transport,
        deadline: float,
        lines: Mapping[int, socket.socket],
        *,
        drops: bool = False,
    ):
        self.every = min(_EVERY, deadline / 8)
        self._patience = min(_DROPPED, deadline / 2) if drops else math.inf
        self.script: ScriptWatch | None = None
        self._transport = transport
        self._last = self._moved = time.monotonic()
        self._progress = 0, 0
        self._turns = -1
        self._states: dict[int, tuple[float, _State]] = {}
        self._clock = ScriptClock()
        self._liveness = Liveness(lines, self.every)

    def begin(self) -> None:
        """Send the first sign now, the others in their time."""
        _here.append(self)
        self._beat()

    def end(self) -> None:
        """Say no more."""
        if self in _here:
            _here.remove(self)
        self._liveness.end()

    def heard(self, channel: Channel, sign: bytes) -> None:
        """Take in what another process says of itself."""
        channel.last_sign = channel.last_heard
        self._states[channel.peer] = time.monotonic(), msgspec.msgpack.decode(sign, type=_State)

    def _beat(self) -> None:
        transport, now = self._transport, time.monotonic()
        channels = list(transport.channels.values())
        elapsed = now - self._last
        if self._was_stopped(now):  # or kept from running: it can't blame the others
            self._clock = ScriptClock()
            for channel in channels:
                channel.last_heard = now
            self._moved = now
        self._last = now
        for channel in channels:
            channel.check()
        for process in self._liveness.heard():
            channel = transport.channels[process]
            channel.last_heard = channel.last_sign = now
        for channel in channels:
            if channel.peer and channel.open and now - channel.last_heard > self._patience:
                transport.lose(channel, "fell silent")
        own = self._state(now)
        own.num_gone = len(transport.gone)
        if self.script is not None:
            self._watch_script(self.script, own, now)
        if on_stall:
            self._watch_stalls(own, now, elapsed)
        state = msgspec.msgpack.encode(own)
        self._turns = transport.loop.turns
        for channel in channels:
            channel.interject(encode(ALIVE, transport.rank, 0, state)[0])
        transport.loop.after(self.every, self._beat)

    def _watch_script(self, script: ScriptWatch, own: _State, now: float) -> None:
        """Add the script's position to its state, and fail the waits if no rank can go on."""
        transport = self._transport
        failure = transport.loss.text if transport.loss else str(transport.broken or "")
        states = {p: self._said(p) for p in transport.channels if transport.gone.get(p) != "lost"}
        # `_said` makes up a state for a process that isn't heard.
        hears_all = all(x is self._states.get(p, (0, None))[1] for p, x in states.items())
        own.position = script.position(now, own.step, hears_all or bool(failure))
        states[transport.rank] = own
        if transport.is_deadlocked:
            script.end_process(now, failure)
        elif text := find_deadlock(
            {p: Report(x.step, x.idle, x.position) for p, x in states.items()}
        ):
            transport.fail(ScriptDeadlockError(text))

    def _watch_stalls(self, own: _State, now: float, elapsed: float) -> None:
        """Add this script's absence to its state, or report the ranks that keep it waiting."""
        everywhere = tuple(_here)
        endpoints = [x._transport.endpoints[x._transport.rank] for x in everywhere]
        steps = sum(endpoint.step for endpoint in endpoints)
        sent = sum(endpoint.meter.sent for endpoint in endpoints)
        is_blocked = any(x._waiting() for x in everywhere)
        self._clock.look(elapsed, is_blocked or main_thread_waits(), steps, sent)
        own.absent = self._clock.absent
        # Of a process's several runs, one that watches the script also knows the others' lines.
        is_outdone = self.script is None and any(x.script for x in everywhere)
        if self._clock.waiting < STALL or is_outdone:
            return
        stalls = []
        for process, channel in self._transport.channels.items():
            if process in self._transport.gone or process not in self._states:
                continue
            at, state = self._states[process]
            # One that is stopped, or whose interpreter is held, gives no news. Neither does one
            # whose signs queue behind a large message.
            is_sending = channel.arriving[1] and self.silence(channel) < STALL
            absent = state.absent if is_sending else max(state.absent, now - at)
            if absent >= STALL:
                line = state.position.line if state.position else ""
                seconds = min(absent, self._clock.waiting)
                rank = self._transport.ranks_in_run.get(process, process)
                stalls.append(Stall(rank, seconds, line, not is_blocked))
        for report in on_stall if stalls else ():
            report(stalls)

    def _state(self, now: float) -> _State:
        step = self._transport.endpoints[self._transport.rank].step
        everywhere = tuple(_here)
        for each in everywhere:
            each._look(now, blocked=any(other._waiting() for other in everywhere))
        idle = now - max(each._moved for each in everywhere)
        if idle <= 0:
            return _State(self.every, step)
        waits: dict[int, bytes] = {}
        for each in everywhere:
            for endpoint in each._transport.endpoints.values():
                for key, waiter in list(endpoint.waiters.items()):
                    if not waiter.listens:
                        waits.setdefault(waiter.src, key)
        return _State(self.every, step, idle, list(waits.items()))

    def _waiting(self) -> bool:
        """Whether the process's own program is blocked in this run, for a message or a task."""
        transport = self._transport
        return transport.endpoints[transport.rank].meter.phases.current == "wait"

    def _look(self, now: float, blocked: bool) -> None:
        """Note when something has last moved: a program, bytes that came or went, or an endpoint
        that left, which ends the waits for it."""
        loop, channels = self._transport.loop, list(self._transport.channels.values())
        progress = sum(c.queued for c in channels), len(self._transport.gone)
        computes = loop.running and loop.turns == self._turns  # a task, since the last sign
        if not blocked or computes or progress != self._progress:
            self._moved, self._progress = now, progress
            return
        came = [c.last_heard for c in channels if c.last_heard != c.last_sign]
        self._moved = max(self._moved, loop.last_wait, *came)

    # What the signs say.

    def silence(self, channel: Channel) -> float:
        """Seconds since a process was last heard of; 0 where this one was stopped meanwhile."""
        now = time.monotonic()
        return 0.0 if self._was_stopped(now) else now - channel.last_heard

    def _was_stopped(self, now: float) -> bool:
        return now - self._last > 2 * self.every + 1.0

    def _said(self, process: int) -> _State:
        """What another process has last said of itself. One that lives but has said nothing since
        is busy: its interpreter is held, or its line is full."""
        at, state = self._states.get(process, (self._last, _State()))
        # An endpoint that has left since may have ended the wait that the state tells of.
        is_outdated = state.num_gone < len(self._transport.gone)
        if is_outdated or time.monotonic() - at > 2 * state.every + 1.0:
            return _State(state.every, state.step)
        return state

    def hopeless(self, src: int | None, limit: float) -> str:
        """Why a wait can't be served any more; empty where it still can.

        Args:
            src: whom it is for; None: a task of this process.
            limit: seconds of silence, or of nothing moving, that are enough.
        """
        transport, now = self._transport, time.monotonic()
        if self._was_stopped(now):
            return ""  # see first what has come meanwhile
        own = self._state(now)
        found: dict[int, _State] = {}
        todo = [transport.rank] if src is None else self._processes([src])
        while todo:
            process = todo.pop(0)
            if process in found:
                continue
            if process == transport.rank:
                state = own
            else:
                state = self._said(process)
                silence = self.silence(transport.channels[process])
                if silence >= max(limit, 3 * state.every):
                    return (
                        f"{transport.full_name(process)} has been silent for {silence:.0f} s: "
                        "stopped, swapped out, or cut off"
                    )
            if state.idle < limit:
                return ""
            found[process] = state
            todo += self._processes(s for s, _ in state.waits)
        listed = "; ".join(self._told(p, found[p]) for p in sorted(found)[:_LISTED])
        return (
            f"deadlock: {listed}{'; ...' if len(found) > _LISTED else ''}. Do all "
            "ranks take as many steps and make the same collective calls?"
        )

    def _processes(self, endpoints: Iterable[int]) -> list[int]:
        """The processes, of those that are still here, that a wait for these may be served by."""
        transport = self._transport
        wanted = list(endpoints)
        if ANY in wanted:
            wanted = list(range(transport.num_endpoints))
        living = [e for e in wanted if e not in transport.gone]
        return list(dict.fromkeys(e if e < transport.size else 0 for e in living))

    def _told(self, process: int, state: _State) -> str:
        name = self._transport.name
        waits = ", ".join(f"{name(src)} (tag {_tag(key)})" for src, key in state.waits[:3])
        return f"{name(process)} (step {state.step}) waits for {waits or 'its own tasks'}"

    def describe(self, process: int) -> str:
        """What another process is doing, for messages."""
        channel, state = self._transport.channels[process], self._said(process)
        silence = self.silence(channel)
        if silence > 2 * state.every + 1.0:
            return f"silent for {silence:.0f} s"
        have, size = channel.arriving
        if size:
            return f"whose message is arriving, {format_size(have)} of {format_size(size)}"
        if not state.idle:
            return f"alive and busy, at step {state.step}"
        names = ", ".join(self._transport.name(src) for src, _ in state.waits[:3])
        return f"alive, and itself waiting for {names or 'its own tasks'} at step {state.step}"


def _tag(key: bytes) -> str:
    """A tag as its program wrote it, after the name of the task, if it is one's."""
    task, tag = msgspec.msgpack.decode(key)
    text = repr(as_tag(tag))
    return text if task is None else f"{text} of task {task!r}"

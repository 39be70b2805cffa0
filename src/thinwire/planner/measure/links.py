"""Latency, clock offset and bandwidth between two ranks, and bandwidth when all send at once.

As in a run, the higher rank connects to the lower one. A control connection carries its requests,
and each stream has its own connection. The receiver ends a stream by a reset, so that data still
queued on a slow link are dropped instead of awaited.
"""

from __future__ import annotations

import bisect
import contextlib
import dataclasses
import itertools
import os
import selectors
import socket
import statistics
import struct
import time
from collections.abc import Sequence

import msgspec
import torch
from msgspec.structs import replace

from thinwire._base.system.sockets import reset_at_close
from thinwire.errors import ThinwireError
from thinwire.planner.measure.results import AllToAll, Flow, Spread, Wire, spread_of
from thinwire.wire._address import HOW_TO_CHOOSE, dial, listen
from thinwire.wire._channel import tune
from thinwire.wire._task import Run
from thinwire.wire._transport import Transport
from thinwire.wire.handshake import admit, prove
from thinwire.wire.packet import Packet
from thinwire.wire.rendezvous import Meeting
from thinwire.wire.sockets import SocketComm

MARGIN = 0.2
"""Share of an all-to-all test left out at each end: TCP's ramp, and peers that stop early."""

_REQUEST = struct.Struct("<cdd")  # kind, seconds, ramp
_REPLY = struct.Struct("<q")
_PING, _ECHO, _UP, _DOWN, _END = b"P", b"K", b"U", b"D", b"E"
_CONTROL, _DATA = 0, 1
_MAX_REPLY = 4096
_PIECE, _SHARED_PIECE = bytes(1 << 18), bytes(1 << 16)
_PINGS, _PACKETS, _WARM_UP, _TRIPS_SECONDS = 200, 60, 5, 0.6
_PACKET_FLOATS = 16
_RAMP_TRIPS, _MAX_RAMP = 12, 2.0
_SLICES, _LEFT_OUT = 20, 2
_MAX_SERIAL_PAIRS = 28
_HANDSHAKE, _FIRST_BYTES = 2.0, 5.0
_FIREWALL = f"a firewall, or the wrong interface? {HOW_TO_CHOOSE}"


@dataclasses.dataclass(frozen=True, kw_only=True)
class WireLimits:
    """Seconds to connect, to stream in each direction, and for all else in measuring a pair."""

    connect: float = 3.0
    stream: float = 1.0
    extra: float = 8.0

    @property
    def pair(self) -> float:
        """The time limit of one pair."""
        return self.connect + 2 * (self.stream + 1.0) + self.extra


class Contact(msgspec.Struct, frozen=True):
    """Where a rank listens. Callers prove that they know its ticket and the job's token."""

    rank: int
    address: str
    port: int
    ticket: bytes


class LinkMeter:
    """One rank's sockets. Network failures are reported in the results, never raised.

    Raises:
        RendezvousError: no port is free at `address`.
    """

    def __init__(self, rank: int, address: str, limits: WireLimits):
        self._rank, self._limits = rank, limits
        self._listener = listen(address, 128)
        self._peers: dict[int, socket.socket] = {}
        self.contact = Contact(rank, address, self._listener.getsockname()[1], os.urandom(16))

    def close(self) -> None:
        """Close all sockets."""
        for sock in (self._listener, *self._peers.values()):
            _reset(sock)

    def _dial(self, peer: Contact) -> socket.socket:
        sock = dial(peer.address, peer.port, self.contact.address, self._limits.connect)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    def _open_data(self, peer: Contact, until: float) -> socket.socket:
        with contextlib.ExitStack() as on_failure:
            sock = on_failure.enter_context(self._dial(peer))
            prove(sock, peer.ticket, 2 * self._rank + _DATA, _left(until))
            on_failure.pop_all()
        return sock

    def _accept(self, ranks: Sequence[int], kind: int, until: float) -> tuple[int, socket.socket]:
        """The next connection of this kind from one of `ranks`. Others are closed."""
        while True:
            self._listener.settimeout(_left(until))
            sock, _ = self._listener.accept()
            number = admit(sock, self.contact.ticket, _HANDSHAKE)
            if number is not None and number // 2 in ranks and number % 2 == kind:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return number // 2, sock
            sock.close()

    def measure(self, peer: Contact) -> Wire:
        """Measure the link to a lower rank, which calls `answer` meanwhile."""
        wire, limits = Wire(low=peer.rank, high=self._rank), self._limits
        until, seconds, ramp = time.monotonic() + limits.pair, limits.stream, 0.0
        try:
            control = self._dial(peer)
        except OSError as error:
            return replace(
                wire,
                problem=f"rank {self._rank} ({self.contact.address}) cannot reach rank {peer.rank} "
                f"at {peer.address}:{peer.port} ({error}); {_FIREWALL}",
            )

        def request(kind: bytes) -> socket.socket:
            _request(control, kind, until, seconds, ramp)
            return self._open_data(peer, until)

        try:
            with control:
                prove(control, peer.ticket, 2 * self._rank + _CONTROL, _left(until))
                trip, offset = _ping(control, until)
                wire, ramp = replace(wire, trip=trip, clock_offset=offset), ramp_of(trip.median)
                wire = replace(wire, packets=_ping_packets(request(_ECHO), until))
                _send_stream(request(_UP), seconds + ramp, until)
                wire = replace(wire, up=_read_flow(control, until))
                wire = replace(wire, down=_receive_stream(request(_DOWN), seconds, ramp, until))
                _request(control, _END, until)
            return wire
        except TimeoutError:
            why = (
                f"small messages pass, but large ones did not arrive within {limits.pair:g} s: "
                "full-size packets get lost (MTU), or the link is far too slow"
                if wire.trip.count
                else f"connected, but no answer within {limits.pair:g} s"
            )
        except (OSError, ThinwireError, msgspec.DecodeError) as error:
            why = f"the connection broke while it was measured ({error})"
        who = f"rank {self._rank} and rank {peer.rank} at {peer.address}"
        return replace(wire, problem=f"{who}: {why}")

    def answer(self, high: int) -> Wire:
        """Serve a higher rank's `measure`. The result holds only what failed on this side."""
        low, limits = self._rank, self._limits

        def accept(kind: int = _DATA) -> socket.socket:
            return self._accept([high], kind, time.monotonic() + limits.connect + 1.0)[1]

        try:
            control = accept(_CONTROL)
        except OSError:
            problem = f"rank {low} got no connection from rank {high}; {_FIREWALL}"
            return Wire(low=low, high=high, problem=problem)
        # Later than the caller's deadline, so that it sees a timeout and not a closed connection.
        until = time.monotonic() + limits.pair + 0.5
        try:
            with control:
                while True:
                    kind, seconds, ramp = _REQUEST.unpack(_read(control, _REQUEST.size, until))
                    if kind == _PING:
                        control.sendall(_REPLY.pack(time.time_ns()))
                    elif kind == _ECHO:
                        _echo_packets(accept(), until)
                    elif kind == _UP:
                        flow = msgspec.json.encode(_receive_stream(accept(), seconds, ramp, until))
                        control.sendall(_REPLY.pack(len(flow)) + flow)
                    elif kind == _DOWN:
                        _send_stream(accept(), seconds + ramp, until)
                    else:
                        return Wire(low=low, high=high)
        except (OSError, ThinwireError) as error:
            problem = f"rank {low} lost rank {high} while measuring ({error})"
            return Wire(low=low, high=high, problem=problem)

    def connect_all(self, peers: Sequence[Contact], seconds: float) -> list[str]:
        """Open the connections for `all_to_all`, as the peers do meanwhile. Returns what failed."""
        rank, until, problems = self._rank, time.monotonic() + seconds, []
        for peer in peers:
            try:
                if peer.rank < rank:
                    self._peers[peer.rank] = self._open_data(peer, until)
            except OSError as error:
                problems.append(f"rank {rank} cannot reach rank {peer.rank} again ({error})")
        awaited = [peer.rank for peer in peers if peer.rank > rank]
        try:
            while awaited:
                caller, sock = self._accept(awaited, _DATA, until)
                self._peers[caller] = sock
                awaited.remove(caller)
        except OSError:
            listed = ", ".join(map(str, awaited))
            problems.append(f"rank {rank} got no connection from rank {listed}")
        return problems

    def all_to_all(self, seconds: float) -> AllToAll:
        """Send to all peers, count what they send, and close.

        The time starts when something has arrived from each, so no clocks need to agree.
        """
        counts, silent = dict.fromkeys(self._peers, 0), list(self._peers)
        buffer, clock = bytearray(len(_PIECE)), time.perf_counter
        problems: list[str] = []

        def exchange(peer: int, events: int, report: bool = True) -> int:
            sock, received = self._peers[peer], 0
            try:
                if events & selectors.EVENT_READ and not (received := sock.recv_into(buffer)):
                    raise ConnectionError("closed")
                if events & selectors.EVENT_WRITE:
                    sock.send(_SHARED_PIECE)
            except BlockingIOError:
                pass
            except OSError as error:
                selector.unregister(sock)
                if report:
                    problems.append(f"the stream with rank {peer} ended early ({error})")
            return received

        with selectors.DefaultSelector() as selector:
            for peer, sock in self._peers.items():
                sock.setblocking(False)
                selector.register(sock, selectors.EVENT_READ | selectors.EVENT_WRITE, peer)
            give_up = clock() + _FIRST_BYTES
            while silent and clock() < give_up and selector.get_map():
                for key, events in selector.select(0.05):
                    if exchange(key.data, events) and key.data in silent:
                        silent.remove(key.data)
            start = clock() + MARGIN * seconds
            end, over = start + (1 - 2 * MARGIN) * seconds, start + (1 - MARGIN) * seconds
            opened = closed = 0.0
            while (now := clock()) < over:
                counting = start <= now < end
                opened = opened or (now if counting else 0.0)
                closed = closed or (now if now >= end else 0.0)
                for key, events in selector.select(min(0.05, seconds / 20)):
                    # The first rank to finish resets its connections, which is no failure.
                    counts[key.data] += exchange(key.data, events, report=now < end) * counting
        counted = (closed or clock()) - opened
        self.close()
        rates = {peer: count / counted for peer, count in counts.items()}
        return AllToAll(received={self._rank: rates}, problems=problems)


def rounds(ranks: Sequence[int]) -> list[list[tuple[int, int]]]:
    """All pairs (low, high), in rounds of pairs to measure at once.

    One at a time up to 28 pairs, so that none disturbs another; then in rounds in which each rank
    is in one pair at most.

    >>> rounds([0, 1, 3])
    [[(0, 1)], [(0, 3)], [(1, 3)]]
    """
    pairs = list(itertools.combinations(sorted(ranks), 2))
    if len(pairs) <= _MAX_SERIAL_PAIRS:
        return [[pair] for pair in pairs]
    seats: list[int | None] = list(sorted(ranks))
    if len(seats) % 2:
        seats.append(None)
    found = []
    for _ in range(len(seats) - 1):
        met = zip(seats[: len(seats) // 2], reversed(seats), strict=False)
        found.append([(min(a, b), max(a, b)) for a, b in met if a is not None and b is not None])
        seats = [seats[0], seats[-1], *seats[1:-1]]
    return found


# Round trips.


def _ping(control: socket.socket, until: float) -> tuple[Spread, float]:
    """Round trips over plain TCP, and the clock offset that the fastest one shows."""
    samples: list[tuple[float, float]] = []
    stop = time.monotonic() + _TRIPS_SECONDS
    while len(samples) < _PINGS and (not samples or time.monotonic() < stop):
        ours, start = time.time_ns(), time.perf_counter()
        _request(control, _PING, until)
        reply = _read(control, _REPLY.size, until)
        trip = time.perf_counter() - start
        samples.append((trip, (_REPLY.unpack(reply)[0] - ours) / 1e9 - trip / 2))
    return _after_warm_up([trip for trip, _ in samples]), min(samples)[1]


def _ping_packets(sock: socket.socket, until: float) -> Spread:
    """Round trips through thinwire's transport. The last packet holds ones."""
    trips: list[float] = []
    with _comm(sock, 1, until) as comm:
        stop, last = time.monotonic() + _TRIPS_SECONDS, False
        while not last:
            last = len(trips) == _PACKETS - 1 or time.monotonic() > stop
            start = time.perf_counter()
            comm.post(0, Packet((torch.full((_PACKET_FLOATS,), float(last)),)), len(trips))
            comm.wait(0, len(trips))
            trips.append(time.perf_counter() - start)
    return _after_warm_up(trips)


def _after_warm_up(trips: list[float]) -> Spread:
    return spread_of(trips[_WARM_UP:] or trips[-1:])


def _echo_packets(sock: socket.socket, until: float) -> None:
    with _comm(sock, 0, until) as comm:
        for i in range(_PACKETS):
            arrival = comm.wait(1, i)
            comm.post(1, Packet((torch.zeros(_PACKET_FLOATS),)), i)
            if arrival.packet is None or int(arrival.packet.buffers[0][0]):
                break


def _comm(sock: socket.socket, rank: int, until: float) -> SocketComm:
    """A run's transport for two ranks, on an open connection."""
    tune(sock)
    left = max(0.5, until - time.monotonic())
    meeting = Meeting(rank=rank, size=2, sockets={1 - rank: sock}, names={0: "low", 1: "high"})
    transport = Transport(meeting, 0, "strict", 1 << 20)
    run = Run(transport, left, left, None, None, None)
    transport.loop.begin()
    return SocketComm(run, transport.endpoints[rank])


# Streams.


def ramp_of(trip: float) -> float:
    """Seconds allowed for TCP's slow start, which would make every distant link look slow."""
    return min(_MAX_RAMP, _RAMP_TRIPS * trip)


def _send_stream(sock: socket.socket, seconds: float, until: float) -> None:
    """Send until the receiver resets the connection, which is due after `seconds`."""
    until = min(until, time.monotonic() + seconds + 2.0)
    with sock, contextlib.suppress(ConnectionError, TimeoutError):
        while True:
            sock.settimeout(_left(until))
            sock.send(_PIECE)


def _receive_stream(sock: socket.socket, seconds: float, ramp: float, until: float) -> Flow:
    """Receive for `ramp + seconds` from the first byte, then reset the connection."""
    buffer, total, whole = bytearray(len(_PIECE)), 0, seconds + ramp
    moments: list[float] = []
    counts: list[int] = []
    try:
        while not moments or moments[-1] - moments[0] < whole:
            has_rate = len(moments) > 1
            sock.settimeout(min(_left(until), max(whole, 1.0)) if has_rate else _left(until))
            try:
                received = sock.recv_into(buffer)
            except TimeoutError:
                if not has_rate:
                    raise
                break  # the link stalls: use what has arrived
            if not received:
                raise ConnectionError("closed by the other side")
            total += received
            moments.append(time.perf_counter())
            counts.append(total)
    finally:
        _reset(sock)
    return flow_of(moments, counts, ramp)


def flow_of(moments: Sequence[float], counts: Sequence[int], ramp: float = 0.0) -> Flow:
    """Rate and initial burst of a stream, from the bytes that had arrived at each moment.

    The time after `ramp` is cut into 20 slices. The first two are dropped, as buffers on the way
    still fill then. The rate is the interquartile mean of the rest.

    >>> flow = flow_of([0.0, 1.0, 2.0], [5000, 15000, 25000])
    >>> flow.rate.median, flow.head
    (10000.0, 5000.0)
    """
    if len(moments) < 2 or moments[-1] <= moments[0]:
        return Flow(nbytes=counts[-1] if counts else 0)
    ramp = min(ramp, (moments[-1] - moments[0]) / 2)  # of a stream that ended early
    began, seconds = moments[0] + ramp, moments[-1] - moments[0] - ramp
    width = seconds / _SLICES
    marks = [_count_at(moments, counts, began + width * i) for i in range(_SLICES + 1)]
    steady = marks[_LEFT_OUT:]
    rates = sorted((b - a) / width for a, b in itertools.pairwise(steady))
    spread = spread_of(rates)
    # A plain mean would count stalls of a busy processor, and a median fails on bursty streams.
    cut = len(rates) // 4
    mean = statistics.fmean(rates[cut:-cut])
    head = marks[_LEFT_OUT] - mean * (ramp + width * _LEFT_OUT)
    return Flow(
        rate=replace(spread, median=mean),
        nbytes=counts[-1],
        seconds=moments[-1] - moments[0],
        head=max(0.0, head),
    )


def _count_at(moments: Sequence[float], counts: Sequence[int], moment: float) -> float:
    """Bytes received by a moment, interpolated."""
    i = bisect.bisect_right(moments, moment)
    if i >= len(moments):
        return float(counts[-1])
    if i == 0:
        return float(counts[0])
    t0, t1 = moments[i - 1], moments[i]
    return counts[i - 1] + (counts[i] - counts[i - 1]) * (moment - t0) / (t1 - t0)


# Sockets. Deadlines (`until`) are on `time.monotonic()`.


def _left(until: float) -> float:
    if (left := until - time.monotonic()) <= 0:
        raise TimeoutError("timed out")
    return left


def _request(
    control: socket.socket, kind: bytes, until: float, seconds: float = 0.0, ramp: float = 0.0
) -> None:
    control.settimeout(_left(until))
    control.sendall(_REQUEST.pack(kind, seconds, ramp))


def _read(sock: socket.socket, size: int, until: float) -> bytes:
    data = b""
    while len(data) < size:
        sock.settimeout(_left(until))
        if not (piece := sock.recv(size - len(data))):
            raise ConnectionError("closed by the other side")
        data += piece
    return data


def _read_flow(control: socket.socket, until: float) -> Flow:
    (size,) = _REPLY.unpack(_read(control, _REPLY.size, until))
    if not 0 < size <= _MAX_REPLY:
        raise ConnectionError(f"a reply announced {size} bytes, the limit is {_MAX_REPLY}")
    return msgspec.json.decode(_read(control, size, until), type=Flow)


def _reset(sock: socket.socket) -> None:
    """Close with a TCP reset, which drops queued data."""
    with contextlib.suppress(OSError):
        reset_at_close(sock)
    sock.close()

"""Sends and receives: which one matches which, and which have arrived after a barrier.

The messages of one group, sender, receiver and tag are a series, which both sides count. A send and
its receive are tasks with the same key, made of the series and the count.
"""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import msgspec
import torch

from thinwire.collectives._backend.call import Call
from thinwire.collectives._backend.errors import InputError
from thinwire.collectives._backend.estimates import refuse
from thinwire.collectives._backend.members import Members
from thinwire.collectives._backend.operations import as_packet, collect_from_all
from thinwire.wire.packet import Packet

_TAG = "send"

_EAGER = 0.04
_PAUSE = 0.01
"""Seconds. A receive from any rank looks for messages often at first, and then after each pause."""


def series_of(group: str, src: int, dst: int, tag: int) -> str:
    """The name of a series, given ranks of the group."""
    return f"group {group}, rank {src} to rank {dst}, tag {tag}, message"


class Receive:
    """A receive that has been posted.

    Args:
        series: by each rank that may be the sender.
        call: writes the message.

    Attributes:
        source: the sender, once that is known.
        number: of the message in that sender's series.
    """

    def __init__(self, series: Mapping[int, str], call: Call):
        self.series = series
        self.call = call
        self.source = 0
        self.number = 0

    @property
    def key(self) -> str:
        """Of the message, once its sender is known."""
        return f"{self.series[self.source]} {self.number}"


class Messages:
    """The counts of all groups of a process, since a barrier of any of them settles a message."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sent: Counter[str] = Counter()
        self._taken: Counter[str] = Counter()
        self._receives: list[Receive] = []
        self._limit = 0
        self._unannounced: dict[int, dict[str, int]] = {}  # by receiver, in the default group
        self._announced: Counter[str] = Counter()

    def count_send(self, series: str, receiver: int) -> str:
        """Return the key of the next message to a rank of the default group."""
        with self._lock:
            self._sent[series] += 1
            self._unannounced.setdefault(receiver, {})[series] = self._sent[series]
            return f"{series} {self._sent[series]}"

    def post(self, series: Mapping[int, str], source: int | None, call: Call) -> Receive:
        """Count a receive. Without a source, it takes its number when a message has come."""
        receive = Receive(series, call)
        with self._lock:
            if source is not None:
                self._claim(receive, source)
            if len(self._receives) >= self._limit:  # seldom, or many receives would take long
                self._receives = [x for x in self._receives if not x.call.has_ended]
                self._limit = 2 * len(self._receives)
            self._receives.append(receive)
        return receive

    def _claim(self, receive: Receive, source: int) -> None:
        self._taken[receive.series[source]] += 1
        receive.source = source
        receive.number = self._taken[receive.series[source]]

    # On the communication thread.

    def take(self, comm: Members, receive: Receive, output: torch.Tensor) -> torch.Tensor:
        """Block until the message has come, and return it for `tensors.write`."""
        if receive.number and receive.source != comm.rank:
            packet = comm.packet_of(receive.source, _TAG, math.inf)
        else:
            packet = self._polled(comm, receive)
        sender = comm.rank_in_run(receive.source)
        if packet is None:
            refuse("recv", sender)
        [flat] = packet.buffers
        if (flat.dtype, len(flat)) == (output.dtype, output.numel()):
            return flat
        # As gloo, which knows only bytes.
        data = flat.view(torch.uint8) if len(flat) else flat.to(torch.uint8)
        if len(data) == output.nbytes:  # a copy is aligned for the other dtype
            return data.clone().view(output.dtype) if len(data) else data.to(output.dtype)
        if len(data) > output.nbytes or not output.is_contiguous():
            raise InputError(
                f"recv: rank {sender} sent {flat.numel()} x {flat.dtype}, but rank "
                f"{comm.rank_in_run(comm.rank)} expects {output.numel()} x {output.dtype}"
            )
        return data

    def _polled(self, comm: Members, receive: Receive) -> Packet:
        """No one wait covers several series, and the wire has no wait for oneself."""
        packets: list[Packet] = []

        def has_come() -> bool:
            with self._lock:
                for source, series in receive.series.items():
                    key = f"{series} {receive.number or self._taken[series] + 1}"
                    if not packets and (packet := comm.poll(source, _TAG, key)) is not None:
                        packets.append(packet)
                        if not receive.number:
                            self._claim(receive, source)
            return bool(packets)

        patient_at = time.monotonic() + _EAGER
        comm.until(lambda: has_come() or time.monotonic() > patient_at)
        comm.until(lambda: bool(packets) or has_come(), _PAUSE)
        return packets[0]

    # A barrier.

    def barrier(self, ranks: Sequence[int]) -> Callable[[Members], None]:
        """Return the program of a barrier that is called now. After it, each message that a member
        has sent before the barrier is in the output of its receive, if that was posted by now."""
        with self._lock:
            counts = [self._unannounced.pop(rank, {}) for rank in ranks]
            receives = list(self._receives)

        def program(comm: Members) -> None:
            # Only the ranks that have sent something pay for a further packet.
            flags = torch.tensor(list(map(bool, counts)), device="cpu")
            parts = collect_from_all(comm, "barrier", flags, dict.fromkeys(range(comm.size), flags))
            self._announce(comm, counts, [x is not None and bool(x[comm.rank]) for x in parts])
            comm.until_timeout(lambda: not any(map(self._is_due, receives)), "a barrier's messages")

        return program

    def _announce(
        self, comm: Members, counts: Sequence[dict[str, int]], has_sent: Sequence[bool]
    ) -> None:
        for rank, count in enumerate(counts):
            if count and rank != comm.rank:
                data = bytearray(msgspec.msgpack.encode(count))
                comm.post(rank, Packet.of(torch.frombuffer(data, dtype=torch.uint8)), "counts")
        self._announced |= Counter(counts[comm.rank])
        for rank in range(comm.size):
            if has_sent[rank] and rank != comm.rank:
                packet = comm.packet_of(rank, "counts")
                if packet is not None:
                    data = packet.buffers[0].numpy().tobytes()
                    self._announced |= Counter(msgspec.msgpack.decode(data))

    def _is_due(self, receive: Receive) -> bool:
        """Whether its message is known to be sent, and isn't in its output yet."""
        if receive.call.has_ended:
            return False
        if receive.number:
            return receive.number <= self._announced[receive.series[receive.source]]
        return any(self._taken[x] < self._announced[x] for x in receive.series.values())


def send(comm: Members, flat: torch.Tensor, dst: int) -> None:
    """Post a message, which may be for this rank itself."""
    if dst == comm.rank:
        comm.post_to_self(as_packet(flat), _TAG)
    else:
        comm.post(dst, as_packet(flat), _TAG)

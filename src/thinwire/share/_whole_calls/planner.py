"""Which host computes each whole call."""

from __future__ import annotations

import statistics
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass

from thinwire.share._dealing.dealer import Speed
from thinwire.share._dealing.precision import Precision
from thinwire.share._dealing.turns import HORIZON, CallTimes, deal_cycle, deal_fixed, deal_window
from thinwire.share._pool.replicas import Replica
from thinwire.share._pool.workload import Workload
from thinwire.share._script.devices import Stopwatch
from thinwire.share._transport.codec import size_of
from thinwire.share._whole_calls.loop import Loop


@dataclass(frozen=True)
class Assignment:
    """Who computes a call.

    Attributes:
        replica: None for the first host.
        waits: Whether the first host puts off its backward pass, since a joiner is next.
        is_last: Whether the joiner is expected to have no further call in this window.
        is_urgent: Whether the first host pauses its own backward pass for the joiner's answer.
    """

    replica: Replica | None
    waits: bool = False
    is_last: bool = False
    is_urgent: bool = True


class CallPlanner:
    """Plans a window, or under the delay a few calls, from the hosts' measured times.

    It holds the hosts of the calls that are planned and not yet made. The way calls `next` for each
    call, `note_own` after a call on the first host, and `forget` when a plan no longer holds.
    """

    def __init__(self, workload: Workload, loop: Loop):
        self._workload = workload
        self._loop = loop
        self._planned: deque[Replica | None] = deque()
        self._reaches_end = True
        self._counts: Counter[Replica | None] = Counter()
        self._timed: deque[tuple[float, Stopwatch, Stopwatch]] = deque(maxlen=8)
        self._forward_parts: deque[float] = deque(maxlen=5)

    def note_own(self, work: float, forward: Stopwatch, backward: Stopwatch) -> None:
        """Note a call on the first host. Its times are read once the card has them."""
        self._timed.append((work, forward, backward))
        self._read_times()

    def forget(self) -> None:
        """Plan anew."""
        self._planned.clear()

    def next(
        self, replicas: Sequence[Replica], work: float, is_delayed: bool, may_wait: bool
    ) -> Assignment | None:
        """The host of a call with so much work. None if taking turns doesn't pay."""
        hosts = [None, *replicas]
        if not self._planned or not all(host in hosts for host in self._planned):
            self._planned = deque(self._plan(replicas, work, is_delayed, may_wait))
            if not self._planned:
                return None
        host = self._planned.popleft()
        self._counts[host] += 1
        is_joiner_next = self._planned[0] is not None if self._planned else is_delayed
        is_last = is_delayed or (self._reaches_end and host not in self._planned)
        return Assignment(host, waits=may_wait and is_joiner_next, is_last=is_last)

    def _plan(
        self, replicas: Sequence[Replica], work: float, is_delayed: bool, may_wait: bool
    ) -> list[Replica | None]:
        workload = self._workload
        self._read_times()
        length = 2 if is_delayed else self._loop.length
        left = HORIZON if is_delayed else self._loop.expected - self._loop.position
        if left <= 0:  # the window is longer than was expected
            left = length
        self._reaches_end = left <= HORIZON
        length = min(length, HORIZON)

        def seconds_with(joiners: Sequence[Replica], speeds: list[Speed], bits: Precision) -> float:
            times = self._call_times(joiners, speeds, work, bits, is_delayed)
            in_calls = length * deal_cycle(times, may_wait)[1] if is_delayed else None
            return speeds[0].seconds(work) * (in_calls or deal_window(length, times, may_wait)[1])

        whole = work * (2 if is_delayed else self._loop.length)
        replicas, speeds = workload.planning.hosts_for(
            replicas, whole, work, seconds_with, is_repeated=True
        )
        hosts = [None, *replicas]
        if workload.pool.fixed:
            return [hosts[index] for index in self._by_parts(hosts, speeds, min(left, HORIZON))]
        times = self._call_times(replicas, speeds, work, workload.precision, is_delayed)
        order, _ = (
            deal_cycle(times, may_wait)
            if is_delayed
            else deal_window(min(left, HORIZON), times, may_wait)
        )
        seconds = seconds_with(replicas, speeds, workload.precision) / length
        is_worth = workload.is_worth(
            seconds, speeds, work, is_offloaded=length == 1, is_idle=all(order)
        )
        return [hosts[index] for index in order] if is_worth else []

    def _by_parts(
        self, hosts: Sequence[Replica | None], speeds: Sequence[Speed], count: int
    ) -> list[int]:
        if not all(host in hosts for host in self._counts) or len(self._counts) < len(hosts):
            self._counts = Counter(dict.fromkeys(hosts, 0))
        counts = [self._counts[host] for host in hosts]
        order = []
        for _ in range(count):
            order.append(deal_fixed([1 / speed.pace for speed in speeds], counts))
            counts[order[-1]] += 1
        return order

    def _call_times(
        self,
        replicas: Sequence[Replica],
        speeds: Sequence[Speed],
        work: float,
        precision: Precision,
        is_delayed: bool,
    ) -> tuple[CallTimes, ...]:
        """In the first host's calls, and rounded so that a plan is seldom made twice."""
        workload = self._workload
        part = statistics.median(self._forward_parts or [1 / 3])
        unit = speeds[0].seconds(work)
        count = workload.replicas.stream.reference.count
        # At a window's end, nothing hides the decoding of a gradient. Sending's cost stands for it.
        decoding = 0.0 if is_delayed else workload.speeds.cost
        transfers = [0.0]
        for replica, rate in zip(replicas, workload.replicas.rates(replicas), strict=True):
            bits = 32 if replica.is_exact_always else precision.bits
            transfers.append(size_of(count, bits) / rate)
        times = []
        for speed, transfer in zip(speeds, transfers, strict=True):
            forward = part * speed.pace * work + speed.delay / 2
            backward = (1 - part) * speed.pace * work + speed.delay / 2
            seconds = forward, backward, max(0.0, transfer - backward) + decoding
            times.append(CallTimes(*(max(0.01, round(x / unit, 2)) for x in seconds)))
        return tuple(times)

    def _read_times(self) -> None:
        while self._timed and all(watch.is_known for watch in self._timed[0][1:]):
            work, forward, backward = self._timed.popleft()
            seconds = max(forward.seconds + backward.seconds, 1e-9)
            self._workload.speeds.note_own(work, seconds)
            self._forward_parts.append(forward.seconds / seconds)

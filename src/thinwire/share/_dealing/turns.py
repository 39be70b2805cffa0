"""From measured times to the order in which hosts take whole calls. Host 0 is the first host."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from dataclasses import dataclass

from thinwire.share._dealing.dealer import MIN_GAIN

_BEAM = 12
"""The orders that are kept while a window is planned, call by call."""

HORIZON = 32
"""The most calls that are planned at once."""

_MAX_CYCLE = 4


@dataclass(frozen=True)
class CallTimes:
    """One host's seconds for a call.

    Attributes:
        forward: For a joiner, from the script's call until it has the outputs.
        backward: For a joiner, from the script's `backward()` until the joiner is free again.
        tail: What its gradient needs after that to reach the first host.
    """

    forward: float
    backward: float
    tail: float = 0.0


@dataclass(frozen=True)
class _Forecast:
    """Some calls in their order.

    Attributes:
        now: When the script has handed over the last backward pass.
        left: The seconds of its own backward pass that the first host has put off.
        free: When each joiner ends its last backward pass. The first host's entry is unused.
    """

    order: tuple[int, ...]
    now: float
    left: float
    free: tuple[float, ...]

    def then(self, host: int, hosts: Sequence[CallTimes], defers: bool) -> _Forecast:
        times = hosts[host]
        order = (*self.order, host)
        if host == 0:
            left = times.backward if defers else 0.0
            now = self.now + self.left + times.forward + times.backward - left
            return _Forecast(order, now, left, self.free)
        waited = self.waiting(max(self.now, self.free[host]) + times.forward)
        free = (*self.free[:host], waited.now + times.backward, *self.free[host + 1 :])
        return _Forecast(order, waited.now, waited.left, free)

    def waiting(self, until: float) -> _Forecast:
        """The first host's backward pass runs while the script waits."""
        seconds = max(0.0, until - self.now)
        return _Forecast(self.order, self.now + seconds, max(0.0, self.left - seconds), self.free)

    def end(self, hosts: Sequence[CallTimes]) -> float:
        """When all gradients have arrived."""
        arrivals = (free + x.tail for free, x in zip(self.free, hosts, strict=True) if free)
        return max([self.now + self.left, *arrivals])

    def progress(self, hosts: Sequence[CallTimes]) -> float:
        """When the hosts are free on average. Each counts by its speed, so idling shows."""
        free = [self.now + self.left, *(max(self.now, x) for x in self.free[1:])]
        return sum(x / (y.forward + y.backward) for x, y in zip(free, hosts, strict=True))


@functools.lru_cache(maxsize=64)
def deal_window(
    num_calls: int, hosts: tuple[CallTimes, ...], defers: bool
) -> tuple[tuple[int, ...], float]:
    """Each call's host, and the seconds until the gradient of all calls is complete.

    `defers` is whether the first host may put off its own backward pass.

    >>> deal_window(4, (CallTimes(1.0, 2.0), CallTimes(1.0, 2.0)), defers=True)
    ((1, 0, 1, 0), 7.0)
    """
    beam = [_Forecast((), 0.0, 0.0, (0.0,) * len(hosts))]
    for _ in range(num_calls):
        longer = [x.then(host, hosts, defers) for x in beam for host in range(len(hosts))[::-1]]
        beam = sorted(longer, key=lambda x: x.progress(hosts))[:_BEAM]
    best = min(beam, key=lambda x: x.end(hosts))
    return best.order, best.end(hosts)


@functools.lru_cache(maxsize=64)
def deal_cycle(hosts: tuple[CallTimes, ...], defers: bool) -> tuple[tuple[int, ...], float]:
    """Under the delay: the hosts of the calls that repeat, and the mean seconds of a call.

    >>> deal_cycle((CallTimes(1.0, 2.0), CallTimes(1.0, 2.0)), defers=True)
    ((1, 0), 1.5)
    >>> deal_cycle((CallTimes(1.0, 2.0), CallTimes(2.0, 4.0)), defers=True)[0]
    (1, 0, 0)
    """
    joiners = sorted(range(1, len(hosts)), key=lambda x: hosts[x].forward + hosts[x].backward)[:2]
    cycles = [
        (joiners[0], *others)
        for length in range(_MAX_CYCLE)
        for others in itertools.product([0, *joiners], repeat=length)
    ]
    seconds = {cycle: _delayed_seconds(cycle, hosts, defers) for cycle in cycles}
    limit = min(seconds.values()) * (1 + MIN_GAIN)
    return next((cycle, seconds[cycle]) for cycle in cycles if seconds[cycle] <= limit)


def _delayed_seconds(cycle: Sequence[int], hosts: Sequence[CallTimes], defers: bool) -> float:
    """After each call, the step waits for the gradient of the call before."""
    forecast = _Forecast((), 0.0, 0.0, (0.0,) * len(hosts))
    ends = []
    for _ in range(4):
        for host in cycle:
            last = forecast.order[-1] if forecast.order else None
            arrival = forecast.free[last] + hosts[last].tail if last else 0.0
            forecast = forecast.then(host, hosts, defers)
            if host and not last:
                arrival = forecast.now + forecast.left
            forecast = forecast.waiting(arrival)
        ends.append(forecast.now)
    return (ends[3] - ends[1]) / (2 * len(cycle))


def deal_fixed(parts: Sequence[float], counts: Sequence[int]) -> int:
    """The host that is furthest behind its part, after each has had so many calls.

    >>> [deal_fixed([1, 1], counts) for counts in ([0, 0], [0, 1], [1, 1])]
    [1, 0, 1]
    """
    return min(range(len(parts))[::-1], key=lambda host: (counts[host] + 0.5) / parts[host])

"""A real process made as much slower as its node is than the fastest one, by sleeping.

The time of real work is stretched, so the description's FLOP/s count only as ratios. The sleep
comes when a phase of work ends, which is before its result can be sent.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from thinwire._base.phases import Stopwatch
from thinwire.cluster.spec import Cluster
from thinwire.cluster.trace import Trace
from thinwire.errors import InputError

_WORK = ("compute", "select", "encode", "merge", "apply")
_SHORTEST_SLEEP = 2e-4


def _speeds(cluster: Cluster) -> list[Trace]:
    """Each node's speed over time, as a share of the highest that any of them reaches."""
    steady = Trace(times=(0.0,), values=(1.0,))
    pairs = [(node.rate, node.speed or steady) for node in cluster.nodes]
    top = max(rate * max(trace.values) for rate, trace in pairs)
    return [
        Trace(times=t.times, values=tuple(v * rate / top for v in t.values), period=t.period)
        for rate, t in pairs
    ]


def check_emulation(cluster: Cluster, device: str | None) -> None:
    """Raise an `InputError` if sleeping would do nothing, or not what is described.

    Args:
        cluster: the nodes that have a process.
        device: as the user named it.
    """
    if device not in (None, "cpu"):
        raise InputError(
            f"wire.emulate times work on the CPU and cannot time that of device {device!r}: "
            "leave out one of the two"
        )
    if all(min(speed.values) == 1 for speed in _speeds(cluster)):
        raise InputError(
            f"wire.emulate has no effect: the first {cluster.size} nodes of {cluster.name!r} are "
            "equally fast. Start more processes, or give one of these nodes a slowdown"
        )


class SleepingStopwatch(Stopwatch):
    """A worker's stopwatch that lengthens each phase of work; the sleep counts as that work.

    Args:
        cluster: the nodes that have a process.
        rank: this one's.
        now: seconds on the run's clock, by which speed traces go.
        sleep: lets seconds pass.
    """

    __slots__ = ("_began", "_now", "_owed", "_sleep", "_speed")

    def __init__(
        self,
        cluster: Cluster,
        rank: int,
        now: Callable[[], float],
        sleep: Callable[[float], None] = time.sleep,
    ):
        super().__init__()
        self._speed, self._now, self._sleep = _speeds(cluster)[rank], now, sleep
        self._began = now()
        self._owed = 0.0

    def enter(self, name: str) -> str:
        """See `Phases`. May block."""
        if self.current in _WORK:
            now = self._now()
            self._owed += self._speed.finish(self._began, now - self._began) - now
            if self._owed >= _SHORTEST_SLEEP:
                self._sleep(self._owed)
                self._owed -= self._now() - now  # what was overslept comes off the next sleep
        self._began = self._now()
        return super().enter(name)

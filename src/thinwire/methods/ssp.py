"""Stale synchronous parallel SGD, with a fixed or a dynamic bound."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from thinwire.methods.base import Paper, Traits, Tuned
from thinwire.methods.ranges import check_at_least
from thinwire.methods.serving import STALE, Center, Message, Replies, Rule, Served, served_traits


@dataclass(frozen=True, kw_only=True)
class SSP(Served):
    """Asynchronous SGD in which no worker gets far ahead of the slowest.

    It absorbs jitter and short pauses, and uses every worker's data equally. A machine that is
    always slow sets the pace. Traffic per worker and step: m values up and m down.

    Update rule at the server, on each arrival: `x ← x − lr · g_i(x_stale)` and `c_i ← c_i + 1`.
    The reply waits while `c_i − min_j c_j > bound`.

    Args:
        bound: steps that a worker may be ahead when it starts another; 0 is a barrier.
        extra: above 0 this is DSSP (Zhao, An, Liu and Chen 2019): a worker at the bound may take up
            to so many more steps, as many as make its predicted wait shortest.

    Example:
        >>> SSP(bound=3, extra=12).extra
        12
    """

    bound: int = 3
    extra: int = 0

    paper: ClassVar[Paper | None] = Paper(
        authors="Ho, Cipar, Cui, Kim, Lee, Gibbons, Gibson, Ganger and Xing",
        title="More Effective Distributed ML via a Stale Synchronous Parallel Parameter Server",
        venue="NeurIPS",
        year=2013,
    )
    traits: ClassVar[Traits] = served_traits("4·m up, 4·m down", "up to `bound` + `extra` steps")

    tuned: ClassVar[Tuned] = STALE

    def __post_init__(self) -> None:
        check_at_least(0, bound=self.bound, extra=self.extra)

    def rule(self, center: Center) -> Rule:
        """See `Served`."""
        return _Rule(center, self)


def extra_steps(own: float, slowest: float, elapsed: float, most: int) -> int:
    """DSSP's choice: the steps after which a worker is nearest to a commit of the slowest.

    Args:
        own: seconds of the worker's step.
        slowest: seconds of the slowest worker's step, above 0.
        elapsed: seconds since that one's step began.
        most: the largest answer.

    >>> extra_steps(own=1.0, slowest=4.0, elapsed=1.0, most=5)
    3
    """

    def distance(steps: int) -> float:
        time = elapsed + steps * own
        return abs(time - slowest * max(1, round(time / slowest)))

    return min(range(most + 1), key=distance)


class _Rule(Rule):
    def __init__(self, center: Center, method: SSP):
        super().__init__(center)
        self._method = method
        self._held: dict[int, None] = {}
        self._began: dict[int, float] = {}
        self._took: dict[int, float] = {}
        self._allowed: dict[int, int] = {}  # the clock at which a worker's extra steps end

    def commit(self, worker: int, message: Message) -> Replies:
        self.center.apply(message.tensors[0])
        self.workers[worker] += 1
        self._held[worker] = None
        if self._method.extra:
            self._grant(worker)
        return self._release()

    def forget(self, worker: int) -> Replies:
        for table in (self._held, self._began, self._took, self._allowed):
            table.pop(worker, None)
        return self._release()

    def _grant(self, worker: int) -> None:
        now, clocks = self.center.now(), self.workers
        self._took[worker] = now - self._began.get(worker, now)
        last = min(clocks, key=clocks.__getitem__)
        at_bound = clocks[worker] - clocks[last] == self._method.bound + 1
        if at_bound and self._took.get(last) and clocks[worker] > self._allowed.get(worker, 0):
            self._allowed[worker] = clocks[worker] + extra_steps(
                self._took[worker], self._took[last], now - self._began[last], self._method.extra
            )

    def _release(self) -> Replies:
        limit = min(self.workers.values(), default=0) + self._method.bound + 1
        free = [i for i in self._held if self.workers[i] < max(limit, self._allowed.get(i, 0))]
        for worker in free:
            del self._held[worker]
            self._began[worker] = self.center.now()
        return dict.fromkeys(free, self.model())

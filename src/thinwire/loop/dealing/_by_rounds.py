"""Ranks of a synchronous method take the steps that each round gives them by their speeds.

Such a method must know all ranks' steps when a round begins, so they can't come on demand.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from fractions import Fraction

from thinwire.loop.pacing import Pacer


def deal(counts: Sequence[int]) -> list[int]:
    """The rank for each step of a round, evenly spread. Every rank's last one is in the round's
    last global step, so that no rank waits in the exchange while another waits in a Trainer's log.

    >>> deal([4, 2]), deal([2, 2])
    ([0, 0, 1, 0, 0, 1], [0, 1, 0, 1])
    """
    due = [(Fraction(k + 1, n), rank) for rank, n in enumerate(counts) for k in range(n)]
    return [rank for _, rank in sorted(due)]


class ByRounds:
    """This rank's steps, as `OnDemand` gives them. A round may span several stretches.

    Args:
        pacer: divides the rounds.
        early: whether each round is divided one round early, for the loader's workers. It must be
            equal on all ranks.

    Attributes:
        counts: the steps that each rank has been dealt so far.
    """

    def __init__(self, pacer: Pacer, early: bool):
        self._pacer = pacer
        self._early = early
        self._comm = pacer.loops[0].comm
        self.counts = [0] * self._comm.size
        self._ranks: list[int] = []
        self._upcoming: list[int] = []  # as expected for the next round
        self._load: Callable[[int], None] = lambda _: None
        self._num_rounds = self._length = self._global_step = 0

    def begin(self, length: int, load: Callable[[int], None], read_ahead: int = 0) -> None:
        """See `OnDemand`."""
        self._length, self._load, self._global_step = length, load, 0

    def owners(self) -> Iterator[int]:
        """See `OnDemand`."""
        rank, size = self._comm.rank, self._comm.size
        if not (self._ranks and self._global_step):
            self._ranks = self._ranks or self._begin_round()
            steps = range(self._global_step * size, self._length * size)
            for step, taker in zip(steps, [*self._ranks, *self._upcoming], strict=False):
                if taker == rank:
                    self._load(step)
        takers, self._ranks = self._ranks[:size], self._ranks[size:]
        for taker in takers:
            self.counts[taker] += 1
        return (owner for owner, taker in enumerate(takers) if taker == rank)

    def end_global_step(self) -> None:
        """See `OnDemand`. Blocks at the end of a round."""
        self._global_step += 1
        if not self._ranks:
            self._pacer.end_round()

    def leave(self) -> None:
        """Give all ranks equal steps, maybe inside a round."""
        if self._ranks:
            self._ranks = []
            self._pacer.leave_round()

    def _begin_round(self) -> list[int]:
        length, counts = self._pacer.begin_round()
        self._num_rounds += 1
        early = self._early and self._num_rounds > 1  # the first round measures the speeds
        self._upcoming = deal(self._pacer.plan_next_round(length)) if early else []
        return deal(counts)

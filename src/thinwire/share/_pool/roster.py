"""Which of the joiners that have passed the check get work: the fewest that reach the best time."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence

from thinwire.share._checking.schedule import EVERY
from thinwire.share._pool.pool import Pool
from thinwire.share._pool.replicas import Replica

Seconds = Callable[[Sequence[Replica]], float]
"""The time of the best plan for the first host and these joiners."""

_TIE = 1.02
"""The factor by which a plan may be slower than the best one, if it needs fewer joiners."""

_CHANGE = 1.2
"""The factor by which the work or the best time must grow, before spare joiners are called back."""

_LONGEST_KEPT = 32
"""The most plans for which a choice holds. Choosing takes two plans for each joiner."""

_FIRST_WAIT = 10 * EVERY
"""The steps after which a spare joiner is checked again, since it may have become faster."""


def fewest(ranked: Sequence[Replica], seconds: Seconds) -> tuple[list[Replica], float]:
    """The fewest joiners that reach the best time, and that time. `ranked` has the fastest first.

    >>> fewest("abcd", lambda joiners: -(-8 // (1 + len(joiners))))
    (['a', 'b', 'c'], 2)
    """
    times = [seconds(ranked[:count]) for count in range(1, len(ranked) + 1)]
    limit = _TIE * min(times)
    count = next(count for count, time in enumerate(times, 1) if time <= limit)
    chosen = list(ranked[:count])
    # A fast joiner may add nothing either, if its memory is small.
    for replica in chosen[:-1]:
        others = [x for x in chosen if x is not replica]
        if seconds(others) <= limit:
            chosen = others
    return chosen, min(times)


class Roster:
    """One workload's working joiners, and its *spare* ones, which would not shorten a pass.

    A spare joiner gets neither weights nor checks. It is called back when a working one goes or
    slows down, when the passes grow, and now and then for a new timing.

    Before a pass, the workload calls `needed` with the joiners that lack a check, and then `choose`
    with those that have passed.

    Attributes:
        working: The last choice.
    """

    def __init__(self, pool: Pool):
        self.working: list[Replica] = []
        self._pool = pool
        self._spare: dict[Replica, int] = {}
        self._num_waits: dict[Replica, int] = {}
        self._seen: set[Replica] = set()
        self._works: deque[float] = deque(maxlen=8)
        self._work = 0.0
        self._pace = math.inf
        self._kept_for = 1
        self._age = 0

    def needed(self, untested: Sequence[Replica]) -> list[Replica]:
        """Those that are worth a check."""
        if self._spare and not any(map(_is_there, self.working)):
            self.forget()
        needed = [replica for replica in untested if replica not in self._spare]
        # A spare joiner never causes a check. It only takes part in one.
        passes = self._pool.clock.passes
        due = [x for x in untested if needed and self._spare.get(x, math.inf) <= passes]
        for replica in due:
            del self._spare[replica]
            self._seen.discard(replica)
        return needed + due

    def choose(
        self,
        passed: Sequence[Replica],
        work: float,
        rank: Callable[[Replica], float],
        seconds: Seconds,
    ) -> list[Replica]:
        """The joiners for a pass of so much work, in their given order."""
        self._age += 1
        self._works.append(work)
        if self._is_choice_due(passed, work):
            self._choose(passed, work, rank, seconds)
        return [replica for replica in passed if replica in self.working] or list(passed)

    def forget(self) -> None:
        """Call all spare joiners back."""
        self._spare.clear()
        self._seen.clear()

    def _is_choice_due(self, passed: Sequence[Replica], work: float) -> bool:
        if _CHANGE * work < max(self._works):  # an epoch's short last step
            return False
        if not self._seen.issuperset(passed) or work > _CHANGE * self._work:
            return True
        missing = [replica for replica in self.working if replica not in passed]
        if missing and all(map(_is_there, missing)):  # its verdict or its late part is on its way
            return self._age >= _LONGEST_KEPT
        return bool(missing) or self._age >= self._kept_for

    def _choose(
        self,
        passed: Sequence[Replica],
        work: float,
        rank: Callable[[Replica], float],
        seconds: Seconds,
    ) -> None:
        chosen, best = fewest(sorted(passed, key=rank), seconds)
        has_lost_one = not all(map(_is_there, self.working))
        if has_lost_one or work > _CHANGE * self._work or best / work > _CHANGE * self._pace:
            self.forget()
        if not self._spare:
            self._work = work
            self._pace = math.inf
        self._pace = min(self._pace, best / work)
        is_same = set(chosen) == set(self.working)
        self._kept_for = min(2 * self._kept_for, _LONGEST_KEPT) if is_same else 1
        self._age = 0
        self._seen = {x for x in (*self._seen, *passed) if not x.peer.gone}
        self._spare = {x: due for x, due in self._spare.items() if x in self._seen}
        self._num_waits = {x: count for x, count in self._num_waits.items() if not x.peer.gone}
        self.working = chosen
        for replica in passed:
            if replica in chosen:
                self._spare.pop(replica, None)
            elif replica not in self._spare:
                count = self._num_waits[replica] = self._num_waits.get(replica, 0) + 1
                self._spare[replica] = self._pool.clock.passes + count * _FIRST_WAIT

    def tell_spare(self, model: str) -> None:
        """Say why the spare joiners wait, once a choice has held for some plans."""
        if self._kept_for < 4:
            return
        for replica in self._spare:
            name = replica.peer.name
            self._pool.say_once(
                f"{name} waits, since the steps of {model} would be no shorter with it. It gets "
                "work if another machine leaves or slows down. A larger batch may have work for it",
                ("spare", name),
            )


def _is_there(replica: Replica) -> bool:
    return not (replica.is_refused or replica.peer.is_silent)

"""Slow episodes at random times, as a trace."""

from __future__ import annotations

import random
from itertools import accumulate

from thinwire.cluster._fields import FieldError, check_number
from thinwire.cluster.trace import Trace

_EPISODES = 32
_SHORTEST = 1e-6


def slow_episodes(*, slowdown: float, lasting: float, every: float, seed: int = 0) -> Trace:
    """Full speed but for episodes of one length; the trace repeats after 32 of them.

    Args:
        slowdown: during an episode, above 1.
        lasting: seconds of an episode.
        every: seconds from the start of one to that of the next, on average.
        seed: of the times.

    >>> round(slow_episodes(slowdown=2.0, lasting=1.0, every=10.0).mean, 6)
    0.95
    """
    check_number("slowdown", slowdown, "2 is half as fast", above=1.0)
    check_number("lasting", lasting, "seconds", at_least=_SHORTEST)
    check_number("every", every, "seconds")
    if every < lasting + _SHORTEST:
        raise FieldError(("every",), f"every, {every:g} s, must exceed lasting, {lasting:g} s")
    rng = random.Random(seed)
    gaps = [0.01 + rng.expovariate(1.0) for _ in range(_EPISODES)]  # episodes never touch
    scale = _EPISODES * (every - lasting) / sum(gaps)
    lengths = [length for gap in gaps for length in (gap * scale, lasting)]
    *times, period = (round(time, 9) for time in accumulate(lengths, initial=0.0))
    return Trace(times=tuple(times), values=(1.0, 1 / slowdown) * _EPISODES, period=period)

"""Which host computes which of an evaluation's batches.

The first host computes a batch only when the Trainer's loop has come to it. So a joiner gets
batches that lie far enough ahead to be done by then. Times are seconds from now.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from dataclasses import dataclass

_MARGIN = 1.0
"""The first host's batches by which a result should come early, since batches differ in length."""

_HORIZON = 2.0
"""The first host's batches for which a joiner gets work. It gets more only between two of them."""

_LEAST_GAIN = 0.1
"""The part of the first host's batch by which a joiner must end one sooner than that host would."""


@dataclass(frozen=True)
class Lane:
    """A joiner that is free after `busy` seconds, and then needs `pace` seconds for each batch."""

    busy: float
    pace: float


def assign(pace: float, lanes: Sequence[Lane], count: int) -> list[tuple[int, int]]:
    """The batches to send now, each as its place among the `count` open ones and its lane.

    Args:
        pace: The first host's seconds for a batch.
        lanes: The joiners.
        count: The number of batches that nobody has yet.

    >>> assign(1.0, [Lane(busy=0.0, pace=1.0)], 40)
    [(3, 0), (5, 0)]
    >>> assign(1.0, [Lane(busy=0.0, pace=3.0)], 3)
    []
    """
    handicap = _LEAST_GAIN * pace
    ends = [(pace, -1)]
    ends += [(lane.busy + lane.pace + handicap, index) for index, lane in enumerate(lanes)]
    heapq.heapify(ends)
    slots = []
    for _ in range(count):
        end, index = ends[0]
        seconds = lanes[index].pace if index >= 0 else pace
        heapq.heapreplace(ends, (end + seconds, index))
        start = end - seconds
        due = end + _MARGIN * pace if index >= 0 else start
        slots.append((due, start, index))
    return [
        (place, index)
        for place, (_, start, index) in enumerate(sorted(slots))
        if index >= 0 and start < _HORIZON * pace
    ]


def count_batches(lane: Lane, pace: float, count: int) -> int:
    """How many of `count` batches a new joiner would get, beside hosts that need `pace` for each.

    >>> count_batches(Lane(busy=2.0, pace=1.0), 1.0, 40)
    19
    """
    return max(0, int((count * pace - lane.busy) / (pace + lane.pace)))

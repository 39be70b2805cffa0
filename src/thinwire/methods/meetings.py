"""Keeps a server's staleness bound from deadlocking ranks that also meet in their scripts.

Scripts meet at equal steps: in a barrier, an evaluation or a checkpoint. If the server held rank A
back for rank B while B waited for A in such a meeting, both would wait forever. So A is held only
while some other rank is sure to commit again before it reaches A's step.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple, Protocol, runtime_checkable


class Place(NamedTuple):
    """Where a rank's script is, in global steps.

    Args:
        step: that the rank is completing.
        stride: global steps that one of its local steps counts for, on average. 0 says that it
            takes its steps on demand, and tells the server before it waits for other ranks.
        until: the last step for which that stride holds.
        length: the steps of the whole training; 0 if unknown.
    """

    step: float
    stride: float = 1.0
    until: float = 2.0**52
    length: float = 0.0


@runtime_checkable
class HasPlace(Protocol):
    """The body of a script's loop."""

    place: Place


class Meetings:
    """What a server knows of the steps of its ranks' scripts."""

    def __init__(self) -> None:
        self._places: dict[int, Place] = {}
        self._next_commit: dict[int, float] = {}

    def committed(self, rank: int, numbers: dict[str, float]) -> None:
        """Take the place out of a commit's numbers; a task's commits have none."""
        if "place.step" in numbers:
            self._places[rank] = Place(*(numbers.pop(f"place.{key}") for key in Place._fields))

    def replied(self, rank: int, steps: float) -> None:
        """A rank goes on, and commits again after so many local steps."""
        if (place := self._places.get(rank)) is not None:
            # A rank's share of a round is rounded, so allow for one more step of each kind.
            latest = place.step + math.ceil((steps + 1) * place.stride) + 1 if place.stride else 0
            self._next_commit[rank] = latest if latest <= place.until else math.inf

    def away(self, rank: int) -> None:
        """A rank waits for the others in its script, so its next commit may never come."""
        self._next_commit[rank] = math.inf

    @property
    def progress(self) -> float:
        """The share of the training that the furthest rank has done; 0 without a length."""
        return max((x.step / x.length for x in self._places.values() if x.length), default=0.0)

    def may_hold(self, rank: int, computing: Collection[int]) -> bool:
        """Whether a rank may wait for the next commit of the ranks that compute."""
        if (place := self._places.get(rank)) is None:
            return True
        return any(self._next_commit.get(other, math.inf) <= place.step for other in computing)


def numbers_of(place: Place) -> dict[str, float]:
    """A place as the numbers of a commit."""
    return {f"place.{key}": value for key, value in place._asdict().items()}

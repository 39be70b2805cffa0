"""From measured times to parts. Host 0 is the first host."""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

MIN_GAIN = 0.03
"""The part of a step that a plan must save to be preferred to a simpler one."""

MIN_OFFLOAD_GAIN = 0.1
_MESSAGES = 0.005
"""The part of a pass, and the seconds, that a joiner must save to get all of it.

One timing may make an equal joiner seem faster, and any exchange takes some milliseconds.
"""


@dataclass(frozen=True)
class Speed:
    """A host is done with some work after `delay + pace * work` seconds.

    Attributes:
        delay: What the link and the codecs add, as far as computing doesn't hide it.
        max_rows: The most rows that its memory holds at once.
    """

    pace: float
    delay: float = 0.0
    max_rows: float = math.inf

    def seconds(self, work: float) -> float:
        """When it is done."""
        return self.delay + self.pace * work if work else 0.0


@dataclass(frozen=True)
class Piece:
    """Some rows of a step's micro-batch, or all of them."""

    batch: int
    rows: range


class CutCost:
    """Learns the *floor*: the part of a micro-batch's time that even its smallest piece takes.

    Without it, a host with a cut piece would look slow, and would keep its small part for good.
    """

    def __init__(self) -> None:
        self._paces: deque[float] = deque(maxlen=9)
        self._floors: deque[float] = deque(maxlen=9)

    @property
    def floor(self) -> float:
        """A guess, until three pieces have been timed."""
        return statistics.median(self._floors) if len(self._floors) >= 3 else 0.2

    def note(self, cost: float, fraction: float, seconds: float) -> None:
        """Note the first host's time for this fraction of the rows of a micro-batch."""
        pace = max(seconds, 1e-9) / cost
        if fraction == 1:
            self._paces.append(pace)
        elif self._paces:
            floor = (pace / statistics.median(self._paces) - fraction) / (1 - fraction)
            self._floors.append(min(max(floor, 0.0), 0.9))

    def forget(self) -> None:
        """Give cuts another try."""
        self._floors.clear()


def duration(speeds: Sequence[Speed], works: Sequence[float]) -> float:
    """When the last host is done."""
    return max(speed.seconds(work) for speed, work in zip(speeds, works, strict=True))


def is_worth_offloading(seconds: float, alone: float) -> bool:
    """Whether a pass should go whole to a joiner that needs so many seconds for it.

    >>> is_worth_offloading(0.4, 1.2), is_worth_offloading(1.1, 1.2)
    (True, False)
    """
    return seconds + _MESSAGES < (1 - MIN_OFFLOAD_GAIN) * alone


def deal_rows(rows: int, cost: float, speeds: Sequence[Speed], least: int = 1) -> list[int]:
    """Each host's number of rows: none, or at least `least`. The first host always gets some.

    >>> deal_rows(12, 12.0, [Speed(1.0), Speed(2.0), Speed(1.0, delay=9.0)])
    [8, 4, 0]
    """
    per_row = cost / rows
    best = [rows] + [0] * (len(speeds) - 1)
    able = [host for host in range(1, len(speeds)) if speeds[host].max_rows >= least]
    able.sort(key=lambda host: speeds[host].seconds(least * per_row))
    for count in range(1, min(len(able), rows // least - 1) + 1):
        hosts = [0, *able[:count]]
        counts = [least if host in hosts else 0 for host in range(len(speeds))]
        while left := rows - sum(counts):
            more = max(1, left // (4 * len(hosts)))
            free = (host for host in hosts if counts[host] + more <= speeds[host].max_rows)
            counts[min(free, key=lambda h: speeds[h].seconds((counts[h] + more) * per_row))] += more
        best = min(best, counts, key=lambda plan: duration(speeds, [n * per_row for n in plan]))
    return best


def for_lockstep(speeds: Sequence[Speed], work: float) -> list[Speed]:
    """The speeds by which to deal if the longest delay holds up all hosts.

    A smaller part doesn't make up for a delay then, so a joiner gets its full part or none.

    >>> deal_rows(12, 1.0, for_lockstep([Speed(1.0), Speed(1.0, 0.4), Speed(1.0, 0.2)], 1.0))
    [6, 0, 6]
    """

    def seconds(delay: float) -> float:
        return delay + work / sum(1 / speed.pace for speed in speeds if speed.delay <= delay)

    longest = min((speed.delay for speed in speeds[1:]), key=seconds)
    return [Speed(x.pace, 0.0, x.max_rows if x.delay <= longest else 0) for x in speeds]


def deal_batches(
    rows: Sequence[int],
    costs: Sequence[float],
    speeds: Sequence[Speed],
    least: int = 1,
    floor: float = 0.0,
) -> list[list[Piece]]:
    """Each host's pieces of a step. Micro-batches stay whole, unless a cut ends the step sooner.

    Args:
        rows: Each micro-batch's number of rows; 1 if it can't be cut.
        costs: Each micro-batch's work.
        speeds: Each host's.
        least: The fewest rows of a piece.
        floor: That of `CutCost`.
    """

    def seconds(plan: list[list[Piece]]) -> float:
        return duration(speeds, [work_of(pieces, rows, costs, floor) for pieces in plan])

    whole: list[list[Piece]] = [[] for _ in speeds]
    works = [0.0] * len(speeds)
    for batch in sorted(range(len(rows)), key=lambda batch: -costs[batch]):
        host = min(range(len(speeds)), key=lambda h: speeds[h].seconds(works[h] + costs[batch]))
        whole[host].append(Piece(batch, range(rows[batch])))
        works[host] += costs[batch]
    # The shortest time in which the rows can be dealt in their order, by bisection.
    low = 0.0
    high = seconds(whole) * (1 - MIN_GAIN)
    plan = whole
    if _fill(rows, costs, speeds, least, floor, high):
        for _ in range(12):
            middle = (low + high) / 2
            if _fill(rows, costs, speeds, least, floor, middle):
                high = middle
            else:
                low = middle
        plan = _fill(rows, costs, speeds, least, floor, high)
    return [_fitted(pieces, speed.max_rows) for pieces, speed in zip(plan, speeds, strict=True)]


def work_of(
    pieces: Sequence[Piece], rows: Sequence[int], costs: Sequence[float], floor: float = 0.0
) -> float:
    """The work of some pieces."""
    return sum(costs[x.batch] * (floor + (1 - floor) * len(x.rows) / rows[x.batch]) for x in pieces)


def _fill(
    rows: Sequence[int],
    costs: Sequence[float],
    speeds: Sequence[Speed],
    least: int,
    floor: float,
    limit: float,
) -> list[list[Piece]]:
    """Give each host in turn what it does within the limit. Empty if rows are left over."""
    plan: list[list[Piece]] = [[] for _ in speeds]
    batch = start = 0
    for pieces, speed in zip(plan, speeds, strict=True):
        room = (limit - speed.delay) / speed.pace
        while batch < len(rows):
            room -= floor * costs[batch]
            per_row = (1 - floor) * costs[batch] / rows[batch]
            left = rows[batch] - start
            if room < left * per_row:
                if (count := min(int(room / per_row), left - least)) >= least:
                    pieces.append(Piece(batch, range(start, start + count)))
                    start += count
                break
            pieces.append(Piece(batch, range(start, rows[batch])))
            room -= left * per_row
            batch += 1
            start = 0
    return plan if batch == len(rows) else []


def _fitted(pieces: Sequence[Piece], max_rows: float) -> list[Piece]:
    """The pieces in their order, each in as many equal parts as a host's memory needs."""
    fitted = []
    for piece in sorted(pieces, key=lambda piece: piece.batch):
        count = max(1, math.ceil(len(piece.rows) / max_rows))
        edges = [len(piece.rows) * index // count for index in range(count + 1)]
        fitted += [Piece(piece.batch, piece.rows[edges[i] : edges[i + 1]]) for i in range(count)]
    return fitted

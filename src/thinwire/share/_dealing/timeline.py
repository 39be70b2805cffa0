"""The time from step to step, with loading and the optimizer, without ever waiting for a card.

Under `python`, a card computes while the script loads its next batch. Dividing ends that overlap,
so the passes' own times would overstate what it saves. A step takes as long as the slower of two
timelines says: the host's, and the card's, which is read from events a few steps later.
"""

from __future__ import annotations

import operator
import statistics
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch

from thinwire.share._dealing.clock import Clock
from thinwire.share._script.devices import Moment

_GAPS = 5
"""Gaps between passes of which a median is taken. An evaluation or a checkpoint lies in some."""


@dataclass(frozen=True, kw_only=True)
class EndedPass:
    """A Trainer's step, or a backward pass with the calls that it goes through.

    Attributes:
        kind: Equal for passes that can be compared. None if this one is not to be.
        is_checked: Whether a check has recorded it, which waits for a card.
        count: The backward passes that it stands for. Those of whole calls overlap.
        pace: The first host's seconds for each unit of its own part's work.
        on_timed: Gets the pass's own seconds, once they are known.
        on_divided: Gets a divided pass's seconds from step to step, for each unit of work.
    """

    kind: Hashable
    work: float
    start: Moment
    end: Moment
    is_divided: bool
    is_checked: bool
    count: int = 1
    pace: float = 1.0
    on_timed: Callable[[float], None] = lambda _: None
    on_divided: Callable[[float], None] = lambda _: None


def joined(passes: Sequence[EndedPass]) -> EndedPass | None:
    """One backward pass, from those of the calls that it has gone through."""
    if len(passes) < 2:
        return next(iter(passes), None)
    kinds = frozenset(part.kind for part in passes)
    work = sum(part.work for part in passes)

    def on_timed(seconds: float) -> None:
        for part in passes:
            part.on_timed(seconds)

    return EndedPass(
        kind=kinds if len(kinds) > 1 else passes[0].kind,
        work=work,
        pace=sum(part.pace * part.work for part in passes) / work,
        start=min((part.start for part in passes), key=lambda moment: moment.time),
        end=passes[-1].end,
        is_divided=any(part.is_divided for part in passes),
        is_checked=any(part.is_checked for part in passes),
        on_timed=on_timed,
        on_divided=passes[0].on_divided,
    )


class Listener(Protocol):
    """Gets each pass's seconds from step to step. That is the scheduler."""

    def note_alone(self, kind: Hashable, work: float, seconds: float, is_steady: bool) -> None:
        """Note an undivided pass."""

    def note_shared(self, kind: Hashable, work: float, seconds: float, pace: float) -> None:
        """Note a divided pass."""


class Timeline:
    """Times the passes, and tells the listener."""

    def __init__(self, clock: Clock, listener: Listener):
        self._clock = clock
        self._listener = listener
        self._queued: deque[tuple[int, EndedPass]] = deque()
        self._last: tuple[int, EndedPass] | None = None
        self._gaps: dict[Hashable, deque[tuple[float, float]]] = defaultdict(
            lambda: deque(maxlen=_GAPS)
        )

    def moment(self, device: torch.device) -> Moment:
        """Now."""
        return Moment(device, self._clock.overhead)

    def add(self, ended: EndedPass) -> None:
        """Note the pass that has just been counted, and time those that the card has finished."""
        self._queued.append((self._clock.passes, ended))
        while self._queued and self._queued[0][1].end.is_reached:
            self._time(*self._queued.popleft())

    def _time(self, number: int, ended: EndedPass) -> None:
        last = self._last[1] if self._last and self._last[0] == number - ended.count else None
        self._last = number, ended
        if ended.kind is None:
            return
        start = ended.start
        if last and last.end.time > start.time:  # a GAN's generator, whose call came earlier
            start = last.end
        own = ended.end.since(start)
        ended.on_timed(max(own))
        if _has_waited(ended):
            return
        # After a divided pass, a card and a loader have nothing queued, unlike under `python`.
        is_steady = last is not None and last.is_divided == ended.is_divided
        is_steady &= not (last and _has_waited(last))
        if last and is_steady:
            self._gaps[ended.kind, ended.is_divided].append(start.since(last.end))
        gaps = self._gaps[ended.kind, ended.is_divided] or self._gaps[ended.kind, False]
        if not gaps and not ended.is_divided and ended.end.is_on_card:
            return  # the host's time says nothing without the gap, in which it waits for the card
        seconds = max(map(operator.add, own, _usual_gap(gaps)))
        if ended.is_divided:
            ended.on_divided(seconds / ended.work)
            self._listener.note_shared(ended.kind, ended.work, seconds, ended.pace)
        else:
            self._listener.note_alone(ended.kind, ended.work, seconds, is_steady)


def _usual_gap(gaps: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """The seconds between two passes, on the host and on the GPU."""
    if not gaps:
        return 0.0, 0.0
    on_host, on_gpu = zip(*gaps, strict=True)
    if any(on_gpu):  # a host that reads every second loss waits for two steps in half of its gaps
        return min(on_host), statistics.median_low(on_gpu)
    return statistics.median_low(on_host), 0.0


def _has_waited(ended: EndedPass) -> bool:
    return ended.is_checked and ended.end.is_on_card

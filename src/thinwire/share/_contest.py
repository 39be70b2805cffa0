"""Where both exact ways serve a model, their times decide between them."""

from __future__ import annotations

import math
import statistics
from enum import Enum, auto

from thinwire.share._dealing.dealer import MIN_GAIN, MIN_OFFLOAD_GAIN
from thinwire.share._pool.workload import Workload

_AFTER = 50
"""Joiners' whole calls before rows get a try, whose trials idle a joiner for a dozen passes."""

_JUDGED = 12
"""The split passes by which rows are judged."""

_LONGEST = 4 * _JUDGED
"""The passes in which rows must come to that many, since checks and timings lie among them."""

_GOOD_ENOUGH = 0.85
"""The part of the hosts' joint speed from which no other way is tried."""


class _Stage(Enum):
    NOT_BEGUN = auto()
    TRYING_ROWS = auto()
    ROWS_WON = auto()
    WHOLE_CALLS_WON = auto()


class Contest:
    """Gives rows one try, if whole calls leave much of the hosts' speed unused."""

    def __init__(self, whole: Workload):
        self._whole = whole
        self._stage = _Stage.NOT_BEGUN
        self._began_at = 0

    def prefers_rows(self, rows: Workload, have_whole_calls_failed: bool) -> bool:
        """Whether the next call is to be split. Ask before each call."""
        passes = rows.pool.clock.passes
        if self._stage is _Stage.NOT_BEGUN and (have_whole_calls_failed or self._is_too_slow()):
            self._stage = _Stage.TRYING_ROWS
            self._began_at = passes
        scheduler = rows.pool.scheduler
        # Split passes that seem slower than one PC's would pause whole calls too.
        is_lost = scheduler.is_in_doubt and bool(rows.paces) and not have_whole_calls_failed
        is_over = is_lost or len(rows.paces) >= _JUDGED or passes > self._began_at + _LONGEST
        if self._stage is _Stage.TRYING_ROWS and is_over:
            have_rows_won = _pace_of(rows) < _pace_of(self._whole)
            self._stage = _Stage.ROWS_WON if have_rows_won else _Stage.WHOLE_CALLS_WON
            if is_lost and not have_rows_won:
                scheduler.note_lost_try()
        return self._stage in (_Stage.TRYING_ROWS, _Stage.ROWS_WON)

    def _is_too_slow(self) -> bool:
        whole = self._whole
        if whole.num_divided < _AFTER:
            return False
        speeds = whole.speeds
        joint_speed = 1 + sum(1 / speeds.slowness(replica) for replica in whole.replicas.offer())
        pace = statistics.median(whole.paces or [0.0])
        return _GOOD_ENOUGH * joint_speed * pace > speeds.pace


class Offloading:
    """In a loop with one call a step, whether that call goes whole to a faster joiner."""

    def __init__(self, whole: Workload):
        self._whole = whole
        self._joiners: list[object] = []
        self._rows_until = 0
        self._beats_rows = False

    @property
    def is_possible(self) -> bool:
        """Whether no plan has ruled it out, and a joiner is there that may be faster."""
        whole = self._whole
        return not whole.has_rested and bool(whole.replicas.offer())

    def is_preferred(self, rows: Workload | None) -> bool:
        """Ask before each call, with its workload if it could be split."""
        whole = self._whole
        pool = whole.pool
        if whole.is_set_aside:
            return False
        if rows is None:
            return True
        joiners: list[object] = [peer.serial for peer in pool.peers.values()]
        if joiners != self._joiners and self._beats_rows:  # only a split call can use several
            self._rows_until = pool.clock.passes + 2 * _JUDGED
            whole.planned_pace = None
        self._joiners = joiners
        beats_rows = pool.clock.passes >= self._rows_until and self._is_faster_than(rows)
        if beats_rows and not self._beats_rows:
            pool.scheduler.note_other_way()
        self._beats_rows = beats_rows
        return beats_rows

    def _is_faster_than(self, rows: Workload) -> bool:
        """Until whole calls have a plan, split calls tell the joiners' speeds and the costs."""
        if rows.planned_pace is None:
            return False
        alone = rows.speeds.pace
        slowness = min(map(rows.speeds.slowness, rows.replicas.offer()), default=1.0)
        if slowness >= 1 - MIN_OFFLOAD_GAIN:
            return False
        pace = self._whole.planned_pace or slowness * alone + rows.exchange_pace
        return pace < (1 - MIN_GAIN) * (
            alone if rows.pool.scheduler.is_slower else rows.planned_pace
        )


def _pace_of(workload: Workload) -> float:
    return statistics.median(workload.paces or [math.inf])

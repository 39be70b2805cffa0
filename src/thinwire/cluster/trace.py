"""A quantity that changes over time in steps: the speed of a node, the rate of a link."""

from __future__ import annotations

import math
import os
import random
import re
from bisect import bisect_right
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate

from thinwire._base.tables import Row, Sheet, read_sheet
from thinwire.cluster._fields import FieldError, check_number
from thinwire.errors import InputError
from thinwire.units import parse_time

_NS = 10**9
_EPISODES = 32
_SHORTEST = 1e-6
# A billion billion rounds of a nanosecond are 30 years: whoever needs more never finishes.
_MAX_ROUNDS = 1e18
_TIMES = ("s", "seconds", "ms", "us", "min", "minutes", "h", "hours")
"""Units that the name of a column of times may have: time_s, Time (ms), seconds."""


def _to_ns(seconds: float) -> int:
    return round(seconds * _NS)


@dataclass(frozen=True, kw_only=True)
class Trace:
    """A piecewise constant function of time.

    `values[i]` holds from `times[i]` (included) to `times[i + 1]` (excluded), the last one for ever
    or until the trace begins again. Changes happen on whole nanoseconds, the grid of virtual time:
    `at(next_change(t))` is always the new value, also after a detour over integers.

    Args:
        times: seconds, rising from 0 by at least a nanosecond each.
        values: factors, finite, 0 or more, one for each time.
        period: seconds after which the trace repeats, beyond the last time; None: never.

    >>> busy = Trace(times=(0.0, 10.0), values=(1.0, 0.5), period=20.0)
    >>> busy.at(5.0), busy.at(10.0), busy.at(25.0)
    (1.0, 0.5, 1.0)
    >>> busy.next_change(10.0), busy.finish(8.0, 3.0)
    (20.0, 12.0)
    """

    times: tuple[float, ...]
    values: tuple[float, ...]
    period: float | None = None

    def __post_init__(self) -> None:
        if not self.times or len(self.times) != len(self.values):
            raise FieldError(
                ("values",),
                f"a trace needs as many values as times, at least one: it has {len(self.times)} "
                f"times and {len(self.values)} values",
            )
        for time, value in zip(self.times, self.values, strict=True):
            check_number("times", time, "seconds")
            check_number("values", value, "a factor")
        if self.times[0] != 0:
            raise FieldError(("times",), f"times begin at {self.times[0]!r}: must begin at 0")
        for before, after in zip(self.times, self.times[1:], strict=False):
            if _to_ns(after) <= _to_ns(before):
                raise FieldError(
                    ("times",),
                    f"times {before!r}, {after!r}: must rise by at least a nanosecond each",
                )
        if self.period is not None:
            check_number("period", self.period, "seconds")
            if _to_ns(self.period) <= _to_ns(self.times[-1]):
                raise FieldError(
                    ("period",),
                    f"period = {self.period!r}: must be beyond the last time, {self.times[-1]!r}",
                )

    @classmethod
    def from_csv(
        cls,
        path: str | os.PathLike[str],
        scale: float = 1.0,
        period: float | None = None,
        *,
        column: str = "value",
        trace: str | None = None,
    ) -> Trace:
        """Read a table with the columns `time_s` and `value`, as CSV or as spreadsheets write it.

        Args:
            path: the file; further columns are not read, `time_ms` or `time_min` will do.
            scale: multiplies every value: 0.01 makes factors of percentages.
            period: as of the class.
            column: the name of the values' column.
            trace: in a file of several traces, what the rows to read have in the column `trace`.

        Raises:
            InputError: names file and line.
        """
        check_number("scale", scale, "a factor", above=0.0)
        rows = _read_csv(path, column, trace)
        times = tuple(time for time, _ in rows)
        values = tuple(value * scale for _, value in rows)
        try:
            return cls(times=times, values=values, period=period)
        except FieldError as error:
            if error.path == ("period",):
                raise
            raise InputError(f"{path}: {error}") from None

    @cached_property
    def _times_ns(self) -> tuple[int, ...]:
        return tuple(map(_to_ns, self.times))

    @cached_property
    def _period_ns(self) -> int | None:
        return None if self.period is None else _to_ns(self.period)

    @cached_property
    def _area(self) -> float:
        """Integral over one period; over everything but the last value without one."""
        ends = (*self._times_ns[1:], self._period_ns or self._times_ns[-1])
        spans = (end - start for start, end in zip(self._times_ns, ends, strict=True))
        return math.fsum(v * (s / _NS) for v, s in zip(self.values, spans, strict=True))

    def _locate(self, time: float) -> tuple[int, int]:
        """Index of the value that holds at `time`, and where its round of the trace began (ns)."""
        now, base = _to_ns(time), 0
        if self._period_ns is not None:
            base = now // self._period_ns * self._period_ns
        return max(bisect_right(self._times_ns, now - base) - 1, 0), base

    def _end_ns(self, index: int, base: int) -> int | None:
        if index + 1 < len(self._times_ns):
            return base + self._times_ns[index + 1]
        return None if self._period_ns is None else base + self._period_ns

    @property
    def always_finishes(self) -> bool:
        """Whether any amount of work is done at some time, whenever it begins."""
        return self._area > 0 if self.period is not None else self.values[-1] > 0

    @property
    def mean(self) -> float:
        """The average over a period; without one, the last value, which holds for ever."""
        return self.values[-1] if self.period is None else self._area / self.period

    def at(self, time: float) -> float:
        """The value at a time (seconds, 0 or more)."""
        return self.values[self._locate(time)[0]]

    def next_change(self, time: float) -> float | None:
        """Seconds at which the next step begins, strictly later (by the nanosecond); None: never.

        A period's end is a step even if the value stays the same.
        """
        end = self._end_ns(*self._locate(time))
        return None if end is None else end / _NS

    def finish(self, start: float, work: float) -> float:
        """When work begun at `start` is done by a worker whose speed is this trace.

        Args:
            start: seconds, 0 or more.
            work: seconds that it would take at a value of 1, 0 or more.

        Returns:
            Seconds at which the integral from `start` reaches `work`; inf if it never does.
        """
        if work <= 0:
            return start
        now, left = start, work
        while True:
            index, base = self._locate(now)
            value, end = self.values[index], self._end_ns(index, base)
            if end is None:
                return now + left / value if value > 0 else math.inf
            done = value * (end / _NS - now)
            if done >= left:
                return min(now + left / value, end / _NS)
            left -= done
            now = end / _NS
            if self._period_ns is not None and end % self._period_ns == 0:
                if left > self._area * _MAX_ROUNDS:
                    return math.inf
                # Whole rounds at once; one is kept back, for the division may round up.
                rounds = max(math.floor(left / self._area) - 1, 0)
                left -= rounds * self._area
                now = (end + rounds * self._period_ns) / _NS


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


def _read_csv(
    path: str | os.PathLike[str], column: str, trace: str | None
) -> list[tuple[float, float]]:
    sheet = read_sheet(path)
    time_column, unit, value_column, first = _columns(sheet, column)
    rows: list[tuple[float, float]] = []
    for row in sheet.rows[first:] if trace is None else _rows_of(sheet, first, trace):
        place = f"{sheet.name}:{row.line}"
        if len(row.cells) > len(sheet.rows[first - 1].cells):
            raise InputError(
                f"{place}: {row.text}: more cells than columns; is a decimal comma among them? "
                "Separate the columns with semicolons"
            )
        time, value = (
            _seconds(sheet, row, time_column, unit),
            sheet.number(row, row.at(value_column)),
        )
        if not (math.isfinite(time) and math.isfinite(value) and time >= 0 and value >= 0):
            raise InputError(f"{place}: {row.text}: time and value must be finite, 0 or more")
        if rows and _to_ns(time) <= _to_ns(rows[-1][0]):
            raise InputError(
                f"{place}: time {time!r} s does not rise: the row before has {rows[-1][0]!r} s"
            )
        rows.append((time, value))
    return rows


def _rows_of(sheet: Sheet, first: int, trace: str) -> list[Row]:
    names = [_column_name(cell) for cell in sheet.rows[first - 1].cells]
    if "trace" not in names:
        raise InputError(f"{sheet.name} has no column named trace: leave out trace = {trace}")
    rows = [row for row in sheet.rows[first:] if row.at(names.index("trace")) == trace]
    if not rows:
        raise InputError(f"{sheet.name}: no row has {trace!r} in the column trace")
    return rows


def _column_name(cell: str) -> str:
    return re.sub(r"[\W_]+", "_", cell.casefold()).strip("_")


def _seconds(sheet: Sheet, row: Row, column: int, unit: float) -> float:
    """A time, in the column's unit or in one of its own."""
    text = row.at(column)
    if re.fullmatch(r".*\d\s*[a-zµ]+", text):
        try:
            return parse_time(text)
        except InputError as error:
            raise InputError(f"{sheet.name}:{row.line}: {error}") from None
    return sheet.number(row, text) * unit


def _columns(sheet: Sheet, column: str) -> tuple[int, float, int, int]:
    """Column of the times, their unit in seconds, column of the values, and the first row."""
    for i, row in enumerate(sheet.rows):
        names = [_column_name(cell) for cell in row.cells]
        times = [j for j, name in enumerate(names) if name.removeprefix("time_") in _TIMES]
        values = [j for j, name in enumerate(names) if name == _column_name(column)]
        if len(times) == len(values) == 1:
            unit = parse_time(f"1 {names[times[0]].removeprefix('time_')}")
            return times[0], unit, values[0], i + 1
    line, text = (sheet.rows[0].line, sheet.rows[0].text) if sheet.rows else (1, "nothing")
    raise InputError(
        f"{sheet.name}:{line}: {text}: no header with one column time_s (seconds) and one column "
        f"{column}: write time_s,{column} above the numbers"
    )

"""All rows of a device: against its own roofline, and against another card."""

from __future__ import annotations

import json
import math
import os
import statistics
from dataclasses import asdict, dataclass
from typing import Any

import msgspec

from thinwire._base.files import read_text
from thinwire.errors import InputError
from thinwire.planner.bench.measure import Row

LIST = "thinwire-bench 1"
"""The list of works and their sizes: cards of different lists can't be compared."""

_TELLS = 3.0  # standard errors
_LEAST = 0.03
_MEDIAN = 1.2533  # standard error of a median over that of a mean


def list_name(*, large: bool) -> str:
    """The list with its sizes: a row of one name is smaller on a processor."""
    return f"{LIST}, {'accelerator' if large else 'CPU'} sizes"


def attainable(intensity: float, peak: float, bandwidth: float) -> float:
    """FLOP/s that a device can reach at most.

    Args:
        intensity: FLOP for each byte.
        peak: FLOP/s.
        bandwidth: bytes per second.

    >>> [attainable(each, 10e12, 1e12) / 1e12 for each in (1, 10, 100)]
    [1.0, 10.0, 10.0]
    """
    return min(peak, intensity * bandwidth)


@dataclass(frozen=True, kw_only=True)
class Card:
    """What was measured on a device.

    Args:
        device: its name.
        about: versions, threads and the like.
        rows: in the order of the list.
        list_: see `list_name`.
        idle_watts: before the first row; None: not measurable.
        meter: what was read, or why nothing was.
    """

    device: str
    about: dict[str, Any]
    rows: tuple[Row, ...]
    list_: str = LIST
    idle_watts: float | None = None
    meter: str = ""

    def by_mode(self) -> dict[str, list[Row]]:
        """The rows, by the name of their mode."""
        found: dict[str, list[Row]] = {}
        for row in self.rows:
            found.setdefault(str(row.mode), []).append(row)
        return found

    def above_idle(self, row: Row) -> float | None:
        """Joules of a sample beyond what is drawn at rest; None: unknown."""
        if row.watts is None or self.idle_watts is None or row.watts <= self.idle_watts:
            return None
        return (row.watts - self.idle_watts) * row.time / row.samples

    @property
    def bandwidth(self) -> float:
        """Bytes per second: the best of works that wait for the memory; 0: none was measured."""
        rows = [row for row in self.rows if row.kind == "memory" and row.times]
        return max((row.nbytes / row.time for row in rows), default=0.0)

    def peak(self, precision: str) -> float:
        """FLOP/s: the best of all rows of a precision; 0: no matrix product is among them."""
        rows = [row for row in self.rows if row.times and row.mode.precision == precision]
        return max(row.rate for row in rows) if any(row.kind == "matmul" for row in rows) else 0.0

    def share(self, row: Row) -> float | None:
        """What a row reaches of what the measured roofline allows; None: unknown."""
        if not row.times or not self.bandwidth:
            return None
        if row.kind == "memory":
            return row.nbytes / row.time / self.bandwidth
        if not (peak := self.peak(row.mode.precision)):
            return None
        if not row.intensity:
            return row.rate / peak
        return row.rate / attainable(row.intensity, peak, self.bandwidth)

    def limit(self, row: Row) -> str:
        """What the roofline says a row waits for: "memory", "computing" or ""."""
        if row.kind == "memory":
            return "memory"
        if row.intensity is None or self.share(row) is None:
            return ""
        low = row.intensity * self.bandwidth < self.peak(row.mode.precision)
        return "memory" if low else "computing"

    def to_json(self) -> str:
        """What `read_card` reads."""
        data = {
            "schema": 1,
            "list": self.list_,
            "device": self.device,
            "about": self.about,
            "idle_watts": self.idle_watts,
            "meter": self.meter,
            "rows": [{**asdict(row), **self._derived(row)} for row in self.rows],
        }
        return json.dumps(data, indent=1, ensure_ascii=False) + "\n"

    def _derived(self, row: Row) -> dict[str, float | None]:
        """For other programs; `read_card` computes them anew."""
        if not row.times:
            return {}
        return {
            "samples_per_second": row.samples / row.time,
            "flops_per_second": row.rate or None,
            "roofline_share": self.share(row),
            "joules_per_sample": row.joules,
            "joules_per_sample_above_idle": self.above_idle(row),
        }


def read_card(path: str | os.PathLike[str]) -> Card:
    """A card that `thinwire bench --json` wrote.

    Raises:
        InputError: it is none.
    """
    try:
        data = json.loads(read_text(path))
        return msgspec.convert({**data, "list_": data["list"]}, Card)
    except (ValueError, KeyError, TypeError, msgspec.ValidationError) as error:
        if isinstance(error, InputError):
            raise
        raise InputError(f"{path}: not a result of `thinwire bench --json`: {error}") from None


@dataclass(frozen=True, kw_only=True)
class Change:
    """One row of two cards.

    Args:
        name: and mode.
        ratio: speed of the second over the first.
        told: whether that is more than their rounds and passes differ by.
        energy: joules of a sample, the second over the first; None: not measured on both.
    """

    name: str
    ratio: float
    told: bool
    energy: float | None = None


def compare(first: Card, second: Card) -> list[Change]:
    """Rows that both have.

    Raises:
        InputError: they were measured with different lists, or have no row in common.
    """
    if first.list_ != second.list_:
        raise InputError(
            f"the files measured different workloads: one has the list {first.list_!r}, the other "
            f"{second.list_!r}"
        )
    others = {row.label: row for row in second.rows if row.times}
    found = []
    for row in first.rows:
        other = others.get(row.label)
        if other is None or not row.times:
            continue
        ratio = row.time / other.time
        unsure = _TELLS * math.hypot(_unsure(row), _unsure(other))
        told = abs(math.log(ratio)) > max(_LEAST, unsure)
        energy = other.joules / row.joules if row.joules and other.joules else None
        found.append(Change(name=row.label, ratio=ratio, told=told, energy=energy))
    if not found:
        raise InputError("the files have no row in common")
    return found


def median_difference(changes: list[Change]) -> float:
    """By how much the faster of two rows is faster, relative: the median over the rows."""
    return statistics.median(max(each.ratio, 1 / each.ratio) - 1 for each in changes)


def _unsure(row: Row) -> float:
    """Standard error of the median, relative: by its rounds or its passes, whichever is more."""
    errors = [
        statistics.stdev(s) / math.sqrt(len(s)) for s in (row.times, row.passes) if len(s) > 1
    ]
    return _MEDIAN * max(errors) / row.time

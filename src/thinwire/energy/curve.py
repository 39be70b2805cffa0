"""The same work measured at several clocks or power limits."""

from __future__ import annotations

import math
import os
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from thinwire._base.numbers import read_number
from thinwire._base.tables import read_sheet
from thinwire.errors import InputError, nearest
from thinwire.units import format_time


@dataclass(frozen=True, kw_only=True)
class Point:
    """One measurement.

    Args:
        setting: MHz or watts, as the curve says.
        time: seconds of the work.
        energy: joules of it.
        latency: seconds within which 99 % of its requests were answered; None if not measured.
    """

    setting: float
    time: float
    energy: float
    latency: float | None = None

    def __post_init__(self) -> None:
        for name in ("setting", "time", "energy", "latency"):
            value = getattr(self, name)
            if value is not None and not (math.isfinite(value) and value > 0):
                raise InputError(f"{name} = {value!r}: must be above 0")

    def answers_within(self, max_latency: float) -> bool:
        """Whether it keeps a bound on the latency; an infinite bound needs no measurement."""
        return (self.latency or math.inf) <= max_latency

    @property
    def power(self) -> float:
        """Mean watts."""
        return self.energy / self.time


OBJECTIVES: dict[str, Callable[[Point], float]] = {
    "energy": lambda point: point.energy,
    "energy-delay": lambda point: point.energy * point.time,
    "time": lambda point: point.time,
}
"""What is to be small."""


def cost_of(objective: str, top: Point) -> Callable[[Point], float]:
    """What an objective makes small.

    Args:
        objective: a key of `OBJECTIVES`, or how much energy counts against time, such as "70%":
            the rest of the weight is on the time at the top's power, as in Zeus.
        top: the point at the highest setting.

    Raises:
        InputError: neither.

    >>> top = Point(setting=1000, time=1.0, energy=200.0)
    >>> cost_of("70%", top)(Point(setting=800, time=1.2, energy=150.0))
    177.0
    """
    if objective in OBJECTIVES:
        return OBJECTIVES[objective]
    try:
        share = float(read_number(objective.removesuffix("%"))) / 100
    except InputError:
        share = math.nan
    if not (objective.endswith("%") and 0 <= share <= 1):
        raise InputError(
            f"objective {objective!r}: {nearest(objective, OBJECTIVES)}, or energy's share: 70%"
        )
    return lambda point: share * point.energy + (1 - share) * top.power * point.time


@dataclass(frozen=True, kw_only=True)
class Curve:
    """Measurements of the same work, the highest setting last.

    Args:
        name: of the work.
        unit: of the settings, "MHz" or "W".
        points: one for each setting.
        notes: how the table was read.
    """

    name: str
    unit: str
    points: tuple[Point, ...]
    notes: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        settings = [point.setting for point in self.points]
        if not settings or settings != sorted(set(settings)):
            raise InputError(
                f"{self.name}: the settings must rise, and there must be one: {settings}"
            )

    @property
    def top(self) -> Point:
        """At the highest setting: what savings and slow-downs are compared with."""
        return self.points[-1]

    def saving(self, point: Point) -> float:
        """Part of the top's energy that a point does without."""
        return 1 - point.energy / self.top.energy

    def slowdown(self, point: Point) -> float:
        """By how much a point takes longer than the top, relative."""
        return point.time / self.top.time - 1

    def only(self, settings: Sequence[float]) -> Curve:
        """With these settings alone."""
        points = tuple(point for point in self.points if point.setting in settings)
        return Curve(name=self.name, unit=self.unit, points=points)

    def add(self, point: Point) -> Curve:
        """With one more."""
        points = sorted((*self.points, point), key=lambda p: p.setting)
        return Curve(name=self.name, unit=self.unit, points=tuple(points))

    def to_csv(self) -> str:
        """What `read_curve` reads."""
        column = next(name for name, unit in _UNITS.items() if unit == self.unit)
        lines = [f"{p.setting!r},{p.time!r},{p.energy!r}" for p in self.points]
        if any(point.latency is None for point in self.points):
            return "\n".join([f"{column},seconds,joules", *lines, ""])
        lines = [f"{line},{p.latency!r}" for line, p in zip(lines, self.points, strict=True)]
        return "\n".join([f"{column},seconds,joules,{_LATENCY}", *lines, ""])

    def suspects(self) -> list[Point]:
        """Points at which another clock must have run than was asked for: the time grew by more
        than the clock fell. Power limits have none."""
        if self.unit != "MHz":
            return []
        top = self.top
        return [p for p in self.points if p.time / top.time > 1.03 * top.setting / p.setting]

    def at_edge(self, point: Point) -> bool:
        """Whether a lower setting, not measured, might do better."""
        return point == self.points[0]


def cheapest(
    curve: Curve,
    objective: str = "energy",
    max_slowdown: float = math.inf,
    max_latency: float = math.inf,
) -> Point:
    """The best of the points that were measured; of equals the faster, and no suspect.

    No model: over 33 measured curves of a V100, the cheapest of five clocks takes 0.24 % more
    energy than the best of all thirteen, 2.3 % at worst.

    Args:
        curve: at least one point.
        objective: see `cost_of`.
        max_slowdown: against the highest setting, relative: 0.1 is a tenth longer.
        max_latency: seconds that `Point.latency` may be.

    Raises:
        InputError: no point keeps the bound on the latency, or none has one.
    """
    suspects = curve.suspects()
    held = [p for p in curve.points if curve.slowdown(p) <= max_slowdown and p not in suspects]
    latencies = [point.latency for point in held if point.latency is not None]
    held = [point for point in held if point.answers_within(max_latency)]
    if not held and not latencies:
        raise InputError(f"{curve.name}: a bound on the latency needs a column {_LATENCY}")
    if not held:
        raise InputError(
            f"{curve.name}: no setting answers 99 % of the requests within "
            f"{format_time(max_latency)}; the fastest takes {format_time(min(latencies))}"
        )
    return min(reversed(held), key=cost_of(objective, curve.top))


def read_curve(path: str | os.PathLike[str]) -> Curve:
    """The only curve in a file, see `read_curves`.

    Raises:
        InputError: there are several; as there.
    """
    curves = read_curves(path)
    if len(curves) > 1:
        raise InputError(f"{path}: {len(curves)} workloads: {', '.join(curves)}; keep one")
    return next(iter(curves.values()))


def read_curves(path: str | os.PathLike[str]) -> dict[str, Curve]:
    """The curves in a table with a column `mhz` or `watts_limit`, and `seconds` and `joules`.

    Lines that agree in `gpu` and `workload`, where there are such columns, are one curve. A
    setting that was measured several times gets the medians. A column `latency_seconds` is read
    too.

    Raises:
        InputError: names what is missing, or the line.
    """
    sheet = read_sheet(path)
    if not sheet.rows:
        raise InputError(f"{sheet.name}: empty")
    names = [cell.lower() for cell in sheet.rows[0].cells]
    setting = next((name for name in _UNITS if name in names), "")
    if not setting or "seconds" not in names or "joules" not in names:
        raise InputError(
            f"{sheet.name}: its first line is {sheet.rows[0].text}; it must name the columns "
            f"{' or '.join(_UNITS)}, seconds and joules"
        )
    columns = {n: {row.at(names.index(n)) for row in sheet.rows[1:]} for n in _UNITS if n in names}
    setting = next((name for name in columns if len(columns[name]) > 1), setting)
    found: dict[str, dict[float, list[Point]]] = {}
    others: dict[tuple[object, ...], list[str]] = {}
    for row in sheet.rows[1:]:
        named = [row.at(names.index(name)) for name in ("gpu", "workload") if name in names]
        points = found.setdefault(", ".join(named) or sheet.name, {})
        cells = [sheet.number(row, row.at(names.index(name))) for name in (setting, *_MEASURED)]
        latency = sheet.number(row, row.at(names.index(_LATENCY))) if _LATENCY in names else None
        try:
            point = Point(setting=cells[0], time=cells[1], energy=cells[2], latency=latency)
        except InputError as error:
            raise InputError(f"{sheet.name}:{row.line}: {error}") from None
        other = [row.at(names.index(name)) for name in columns if name != setting]
        if others.setdefault((*named, point.setting), other) != other:
            raise InputError(
                f"{sheet.name}:{row.line}: mhz and watts_limit both vary; keep one fixed"
            )
        points.setdefault(point.setting, []).append(point)
    if not found:
        raise InputError(f"{sheet.name}: no measurement below the names of the columns")
    return {name: _medians(name, _UNITS[setting], points) for name, points in found.items()}


def _medians(name: str, unit: str, measured: dict[float, list[Point]]) -> Curve:
    points, notes = [], []
    for setting, repeats in sorted(measured.items()):
        time, joules = statistics.median(p.time for p in repeats), [p.energy for p in repeats]
        latencies = [p.latency for p in repeats if p.latency is not None]
        latency, energy = statistics.median(latencies or [0]) or None, statistics.median(joules)
        points.append(Point(setting=setting, time=time, energy=energy, latency=latency))
        if len(repeats) > 1:
            spread = f"{min(joules):g} to {max(joules):g} J"
            notes.append(f"{setting:g} {unit}: the median of {len(repeats)} measurements, {spread}")
    return Curve(name=name, unit=unit, points=tuple(points), notes=tuple(notes))


_UNITS = {"mhz": "MHz", "watts_limit": "W"}
_LATENCY = "latency_seconds"
_MEASURED = ("seconds", "joules")

"""A curve of time and power between the clocks that were measured.

With f the clock over the highest: T(f) = ((a/f)^q + m^q)^(1/q), between computing that waits for
the clock and memory that doesn't; P(f) = p0 + c f V(f)², where the voltage V stays at its floor up
to a clock and rises evenly from there. The sum c/f + m, as published, has q = 1, and is wrong by
the most where it matters: near the best clock.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from operator import itemgetter

import numpy as np
from numpy.typing import NDArray

from thinwire.energy.curve import Curve, Point, cost_of
from thinwire.errors import InputError

POWERS = (1.0, 1.5, 2.0, 3.0, 4.0, 6.0, 8.0, 12.0)
"""Of q: 1 is a sum, a large one the larger of both."""

_FLOOR_ENDS = np.arange(10, 20) / 20
_FLOORS = np.arange(10, 21) / 20

Array = NDArray[np.float64]


@dataclass(frozen=True, kw_only=True)
class Fit:
    """What time and power would be at clocks that weren't measured.

    Args:
        curve: that it was fitted to.
        q: see above.
        time_terms: a^q and m^q.
        floor_end: clock, over the highest, up to which the voltage stays.
        floor: that voltage, over the highest.
        power_terms: p0 and c.
    """

    curve: Curve
    q: float
    time_terms: tuple[float, float]
    floor_end: float
    floor: float
    power_terms: tuple[float, float]

    def at(self, clock: float) -> Point:
        """Inside the measured range; outside it the model knows nothing.

        Raises:
            InputError: the clock lies outside.
        """
        low, high = self.curve.points[0].setting, self.curve.top.setting
        if not low <= clock <= high:
            raise InputError(
                f"{clock:g} MHz was not measured: the range is {low:g} to {high:g} MHz"
            )
        f = clock / high
        (a, m), (p0, c) = self.time_terms, self.power_terms
        time = (a * f**-self.q + m) ** (1 / self.q)
        volts = float(_volts(np.array([f]), self.floor_end, self.floor)[0])
        return Point(setting=clock, time=time, energy=time * (p0 + c * f * volts**2))

    def best(
        self, clocks: list[float], objective: str = "energy", max_slowdown: float = float("inf")
    ) -> Point:
        """The best of these clocks, by the model."""
        points = [self.at(clock) for clock in clocks]
        most = (1 + max_slowdown) * self.at(self.curve.top.setting).time
        held = [p for p in points if p.time <= most] or [points[-1]]
        return min(held, key=cost_of(objective, self.curve.top))


def fit(curve: Curve, powers: tuple[float, ...] = POWERS) -> Fit:
    """Least squares of the relative errors, every term 0 or more.

    Args:
        curve: of clocks, at least three.
        powers: the values of q that are tried.

    Raises:
        InputError: power limits, or too few points.
    """
    if curve.unit != "MHz" or len(curve.points) < 3:
        raise InputError(f"{curve.name}: a model needs three clocks in MHz or more")
    clocks = np.array([point.setting for point in curve.points])
    times = np.array([point.time for point in curve.points])
    powers_drawn = np.array([point.power for point in curve.points])
    f = clocks / clocks[-1]
    _, q, time_terms = min(_time_fits(f, times, powers), key=itemgetter(0))
    _, (end, floor), power_terms = min(_power_fits(f, powers_drawn), key=itemgetter(0))
    return Fit(
        curve=curve,
        q=q,
        time_terms=time_terms,
        floor_end=end,
        floor=floor,
        power_terms=power_terms,
    )


def _time_fits(
    f: Array, times: Array, powers: tuple[float, ...]
) -> Iterator[tuple[float, float, tuple[float, float]]]:
    for q in powers:
        terms = _two_terms(f**-q, times**q)
        found = (terms[0] * f**-q + terms[1]) ** (1 / q)
        yield float(np.sum((found / times - 1) ** 2)), q, terms


def _power_fits(
    f: Array, power: Array
) -> Iterator[tuple[float, tuple[float, float], tuple[float, float]]]:
    for end in _FLOOR_ENDS:
        for floor in _FLOORS:
            column = f * _volts(f, end, floor) ** 2
            c, p0 = _two_terms(column, power)
            found = p0 + c * column
            yield float(np.sum((found / power - 1) ** 2)), (float(end), float(floor)), (p0, c)


def _volts(f: Array, end: float, floor: float) -> Array:
    return np.maximum(floor, floor + (1 - floor) * (f - end) / (1 - end))


def _two_terms(column: Array, wanted: Array) -> tuple[float, float]:
    """x and y, both 0 or more, that bring x * column + y nearest to what is wanted, relatively."""
    both = np.stack([column / wanted, np.ones_like(column) / wanted], axis=1)
    ones = np.ones_like(wanted)
    x, y = np.linalg.lstsq(both, ones, rcond=None)[0]
    if x >= 0 and y >= 0:
        return float(x), float(y)
    alone = [float(each @ ones / (each @ each)) for each in both.T]
    off = [
        float(np.sum((value * each - 1) ** 2)) for value, each in zip(alone, both.T, strict=True)
    ]
    return (alone[0], 0.0) if off[0] <= off[1] else (0.0, alone[1])

"""Which settings are measured, and which is taken."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from thinwire.energy.curve import Curve, Point, cheapest
from thinwire.energy.fit import fit
from thinwire.errors import InputError

Measure = Callable[[float], Point]
"""Does the work at a setting."""

SPREAD = 5
_LOWEST = 0.49
"""Of the highest clock: below, the voltage has been at its floor for long, and work only takes
longer."""

_PROBES = 3
"""Further measurements that a bound on the slow-down, or on the latency, may cost."""


def spread(values: Sequence[float], count: int = SPREAD) -> list[float]:
    """Settings at even distances, the highest and the lowest worth trying among them.

    >>> spread([1530, 1380, 1335, 1140, 952, 757, 405], 5)
    [757, 952, 1140, 1335, 1530]
    """
    if count < 2:
        raise InputError(f"{count} settings: at least two are needed, including the highest")
    top = max(values)
    valid = sorted(value for value in set(values) if value >= _LOWEST * top)
    step = (top - valid[0]) / (count - 1)
    wanted = [valid[0] + i * step for i in range(count)]
    return sorted({min(valid, key=lambda v, w=each: abs(v - w)) for each in wanted})


def search(
    measure: Measure,
    first: Sequence[float],
    values: Sequence[float],
    *,
    name: str,
    unit: str,
    objective: str = "energy",
    max_slowdown: float = math.inf,
    max_latency: float = math.inf,
) -> tuple[Curve, Point]:
    """Measure some settings and take the best; under a bound, look between them.

    Without a bound the cheapest measured clock is as good as any model's. Just inside a bound there
    is seldom a measured one: a model proposes it, and what is taken has been measured and holds.

    Args:
        measure: called once for each setting.
        first: settings that are measured in any case, the highest among them.
        values: all there are.
        name: of the curve.
        unit: of the curve.
        objective: see `cheapest`.
        max_slowdown: see `cheapest`.
        max_latency: see `cheapest`. No model predicts a percentile, so the gap at this bound is
            halved instead.
    """
    points = sorted((measure(value) for value in _order(first)), key=lambda p: p.setting)
    curve = Curve(name=name, unit=unit, points=tuple(points))
    if math.isfinite(max_slowdown) and unit == "MHz" and len(points) >= 3:
        inside = sorted(v for v in set(values) if v >= curve.points[0].setting)
        asked = fit(curve).best(inside, objective, max_slowdown).setting
        for _ in range(_PROBES):
            point = next((p for p in curve.points if p.setting == asked), None)
            if point is None:
                point = measure(asked)
                curve = curve.add(point)
            if curve.slowdown(point) <= max_slowdown:
                break
            asked = next(v for v in inside if v > asked)
    for _ in range(_PROBES):
        best = cheapest(curve, objective, max_slowdown, max_latency)
        lower = [point.setting for point in curve.points if point.setting < best.setting]
        gap = sorted(v for v in set(values) if lower and lower[-1] < v < best.setting)
        if not gap or best == cheapest(curve, objective, max_slowdown):
            break
        curve = curve.add(measure(gap[len(gap) // 2]))
    return curve, cheapest(curve, objective, max_slowdown, max_latency)


def _order(settings: Sequence[float]) -> list[float]:
    """The highest first, then from both ends inwards: warming up isn't taken for a slower clock."""
    left, order = sorted(set(settings)), []
    while left:
        order.append(left.pop(-1 if len(order) % 2 == 0 else 0))
    return order

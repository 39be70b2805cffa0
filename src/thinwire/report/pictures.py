"""The charts of a record's page: learning curves, and the numbers that methods logged."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from thinwire.report.charts import (
    AXIS_WORDS,
    Axis,
    Chart,
    chart_pair,
    percent,
)
from thinwire.report.compare import Comparison
from thinwire.report.curves import AXES, METRICS, Curve, curve_of
from thinwire.report.reader import Record, RunRecord
from thinwire.report.record import Run
from thinwire.report.words import METRIC_NAMES
from thinwire.units import format_time

_MOST_LINES = 8
_LOG_FROM = 6.0
_LOG_DECADES = 1000.0


def line_styles(comparison: Comparison) -> dict[str, int]:
    """Label to style number; the baselines first, so that they look the same in every report."""
    first = [comparison.baselines[b] for b in ("alone", "ddp", "ssgd") if b in comparison.baselines]
    rest = [row.label for row in comparison.rows if row.label not in first]
    return {label: index for index, label in enumerate([*first, *rest])}


def curves_of(record: Record) -> dict[tuple[str, str], list[Curve]]:
    """Every method's curve, for each pair of metric and axis."""
    groups = {label: record.of(label) for label in record.labels}
    found: dict[tuple[str, str], list[Curve]] = {}
    for metric in METRICS:
        for axis in AXES:
            drawn = [curve_of(label, runs, metric, axis) for label, runs in groups.items()]
            found[metric, axis] = [curve for curve in drawn if curve is not None]
    return found


def curves_data(curves: Mapping[tuple[str, str], Sequence[Curve]]) -> dict[str, Any]:
    """What the page's script needs for hover values, rounded to five digits."""
    return {
        f"{metric}-{axis}": {
            "metric": metric,
            "axis": axis,
            "series": [
                {
                    "label": curve.label,
                    "x": [_short(x) for x in curve.x],
                    "y": [_short(y) for y in curve.mean],
                }
                for curve in drawn
            ],
        }
        for (metric, axis), drawn in curves.items()
    }


def _short(value: float) -> float:
    return float(f"{value:.5g}")


def panel(metric: str, axis: str, curves: Sequence[Curve], comparison: Comparison) -> list[Chart]:
    """One metric against one axis, wide and narrow."""
    target = comparison.target
    goal = target.value if target and target.metric == metric else None
    crossings = {
        row.label: row.time.median for row in comparison.rows if row.time and axis == "time"
    }
    y_axis = _y_axis(metric, curves, goal)
    x_axis = _x_axis(axis, curves, comparison.mode, list(crossings.values()), y_axis.low)
    options = dict(name=f"{METRIC_NAMES[metric]} against {axis}", target=goal, crossings=crossings)
    return chart_pair(curves, line_styles(comparison), x_axis, y_axis, (430, 320), **options)


def _x_axis(
    axis: str, curves: Sequence[Curve], mode: str, crossings: Sequence[float], floor: float
) -> Axis:
    ends = [curve.x[-1] for curve in curves if curve.x[-1] > 0]
    high = max(ends, default=1.0)
    # On a linear axis what ends six times earlier would be a stub.
    log = bool(ends) and high / min(ends) > _LOG_FROM
    shown = [x for c in curves for x, y in zip(c.x, c.mean, strict=True) if x > 0 and y >= floor]
    low = 0.0
    if log:
        low = min(max(0.7 * min(shown, default=high), high / _LOG_DECADES), min(ends) / 3)
        low = min([low, *(0.8 * x for x in crossings)])
    names = {
        "time": f"{mode} time" if mode else "time",
        "steps": "steps of each worker",
        "bytes": "bytes sent per worker",
    }
    title = names[axis] + (", logarithmic" if log else "")
    return Axis(title=title, low=low, high=high, log=log, words=AXIS_WORDS[axis])


def _y_axis(metric: str, curves: Sequence[Curve], target: float | None) -> Axis:
    if metric == "accuracy":
        wanted = min(curve.mean[-1] for curve in curves)
        # Methods differ in the last per cents; the climb from chance to there, or a fall far below
        # the target, tells little.
        if target is not None:
            wanted = max(min(wanted, target), target - 0.3)
        top = max([*(max(curve.high) for curve in curves), target or 0.0])
        low = max(0.0, math.floor((wanted - 0.15) * 20) / 20)
        return Axis(low=low, high=min(1.0, top + 0.06 * (top - low)), words=percent)
    return loss_axis([curve.mean for curve in curves], target)


def loss_axis(curves: Sequence[Sequence[float]], target: float | None) -> Axis:
    """Logarithmic if the loss falls tenfold. A loss that explodes leaves it at the top."""
    wanted = [] if target is None else [target]
    low = min([*map(min, curves), *wanted])
    first = statistics.median_low(curve[0] for curve in curves)
    high = max([min(max(map(max, curves)), first + 2 * abs(first)), *wanted])
    if 0 < 10 * low < high:
        return Axis(low=low / 1.2, high=high * 1.1, log=True, words="{:g}".format)
    return Axis.around([low, high])


def logged_of(run: RunRecord) -> dict[str, dict[str, list[tuple[float, float]]]]:
    """Times and finite values, by name and by who logged them: "worker 2", "server"."""
    size = len(run.start.nodes)
    found: dict[str, dict[str, list[tuple[float, float]]]] = {}
    for line in [*run.steps, *run.values]:
        who = f"worker {line.rank}" if line.rank < size else "server"
        if line.rank > size:
            who = f"server {line.rank - size}"
        for name, value in line.values.items():
            if math.isfinite(value):
                found.setdefault(name, {}).setdefault(who, []).append((line.time, value))
    return found


def logged_charts(record: Record) -> Iterator[tuple[Run, list[Chart], int]]:
    """For each number that a method's first seed logged: run, charts, and lines left out."""
    for run in (record.of(label)[0] for label in record.labels):
        for name, by in logged_of(run).items():
            curves = [Curve.through(who, sorted(by[who])) for who in sorted(by)[:_MOST_LINES]]
            x = Axis.along(curves, f"{run.start.mode} time", format_time)
            y = Axis.around([value for curve in curves for value in curve.mean])
            charts = chart_pair(curves, None, x, y, (260, 220), name=name)
            yield run.start, charts, len(by) - len(curves)

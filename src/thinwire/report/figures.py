"""The SVG files of `--plot` and `.plot()`: panels one below the other."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from markupsafe import Markup

from thinwire.errors import InputError, nearest
from thinwire.report import svg
from thinwire.report.charts import AXIS_WORDS, Axis, line_chart, percent
from thinwire.report.compare import Target
from thinwire.report.curves import AXES, METRICS, Curve, curves_of
from thinwire.report.gantt import first_steps, rows_of_steps, waiting_shares
from thinwire.report.reader import Record
from thinwire.report.words import METRIC_NAMES
from thinwire.units import format_time

_INNER, _MARGIN = 868, 16
_MOST_NUMBERS = 14
"""More would overlap below the axis."""

_Panel = tuple[Markup, int]
"""A drawing and its height."""


def _stacked(title: str, *panels: _Panel) -> str:
    parts, y = [svg.text("title", _MARGIN, 22, title)], 32
    for part, height in panels:
        parts.append(svg.moved(_MARGIN, y, part))
        y += height
    return svg.document(title, _INNER + 2 * _MARGIN, y + 8, *parts)


def _heading(words: str) -> _Panel:
    return svg.text("name", 0, 24, words), 34


def _lines(
    curves: Sequence[Curve], x: Axis, y: Axis, height: int, target: float | None = None
) -> _Panel:
    chart = line_chart(curves, None, x, y, width=_INNER, height=height, name="", target=target)
    return chart.body, height


def _activity_key() -> _Panel:
    parts = []
    for i, what in enumerate(("compute", "send", "wait")):
        top, high = (7, 4) if what == "send" else (2, 12)
        parts.append(svg.tag("rect", css=what, x=100 * i, y=top, width=20, height=high))
        parts.append(svg.text("tick", 100 * i + 26, 12, f"{what}s"))
    return svg.tag("g", *parts), 14


def timelines_svg(
    title: str, timelines: Sequence[Any], losses: Sequence[Curve] = (), task: str = ""
) -> str:
    """Who computes, sends and waits in the best methods of a plan.

    Args:
        title: what is trained, and where.
        timelines: with the fields of the planner's `StepTimeline`; the advice first.
        losses: a pilot's test losses over virtual time.
        task: what the pilot trained.
    """
    panels = [_activity_key()]
    for each in timelines:
        waiting = [0.0] * len(each.nodes)
        for span in each.activities:
            if span.what == "wait" and span.rank < len(waiting):
                waiting[span.rank] += (span.end - span.start) / each.shown
        advice = " (the advice)" if each is timelines[0] else ""
        panels += [
            _heading(f"{each.label}{advice}: {format_time(each.step_time)} a step"),
            rows_of_steps(each.activities, each.nodes, each.slower, waiting, _INNER, each.shown),
        ]
    if losses:
        low, high = min(min(c.mean) for c in losses), max(max(c.mean) for c in losses)
        floor = low * 0.9 if low > 0 else low - 0.1 * (high - low)
        y = Axis(low=floor, high=high * 1.05, log=low > 0, words="{:g}".format)
        panels.append(_heading(f"Test loss of {task} by virtual time"))
        panels.append(_lines(losses, Axis.along(losses, "virtual time", format_time), y, 320))
        for i, curve in enumerate(losses):  # a legend, three in a row
            name = svg.text("label", 42, 11, curve.label)
            last = i % 3 == 2 or curve is losses[-1]
            panels.append((svg.moved(_INNER // 3 * (i % 3), 3, svg.swatch(i), name), 20 * last))
    simulated = any(each.simulated for each in timelines)
    how = "simulated, program by program" if simulated else "closed forms, phase by phase"
    return _stacked(f"{title}: {how}", *panels)


def scale_svg(title: str, efficiency: Mapping[str, Mapping[int, float]]) -> str:
    """Each method's efficiency (0..1) by the number of workers, for two numbers or more."""
    sizes = sorted({size for by_size in efficiency.values() for size in by_size})
    apart, numbers = (sizes[-1] / sizes[0]) ** (1 / _MOST_NUMBERS), [sizes[0]]
    for size in sizes[1:]:
        if size == sizes[-1] or min(size / numbers[-1], sizes[-1] / size) >= apart:
            numbers.append(size)
    curves = [Curve.through(name, sorted(by_size.items())) for name, by_size in efficiency.items()]
    x = Axis(title="workers, logarithmic", low=sizes[0], high=sizes[-1], log=True,
             words="{:,.0f}".format, numbers=numbers)  # fmt: skip
    note = (
        "Efficiency: samples per second, in % of what the machines would do with nothing to "
        "exchange"
    )
    chart = _lines(curves, x, Axis(high=1.0, words=percent), 400)
    return _stacked(title, (svg.text("label", 0, 10, note), 20), chart)


def costs_svg(name: str, curves: Sequence[Curve]) -> str:
    """Each solver's cost in a placement scenario, over the lower bound, by decision."""
    high = max(1.5, 1.05 * max(max(curve.high) for curve in curves))
    y = Axis(low=0.98, high=high, log=True, words="{:g}×".format)
    chart = _lines(curves, Axis.along(curves, "decisions"), y, 420)
    return _stacked(f"{name}: cost over the least that any placement could cost", chart)


def curves_svg(record: Record, target: Target | None, metric: str | None, x: str) -> str:
    """A record's learning curves, or its timelines if it has none. See `RunResult.plot`."""
    for key, value, valid in (("metric", metric, METRICS), ("x", x, AXES)):
        if value is not None and value not in valid:
            raise InputError(f"{key} = {value!r}: {nearest(value, valid)}")
    for name in [metric] if metric else [*([target.metric] if target else []), *METRICS]:
        if curves := curves_of(record, name, x):
            return _learning(curves, name, x, target if target and target.metric == name else None)
    if metric or x != "time" or not any(run.spans for run in record.runs):
        raise InputError(f"no run logged a {METRIC_NAMES[metric or 'loss']}: see tw.log")
    panels = [_activity_key()]
    for run in (run for run in record.runs if run.spans):
        nodes, end = run.start.nodes, first_steps(run)
        panels.append(_heading(run.start.label))
        panels.append(rows_of_steps(run.spans, nodes, (), waiting_shares(run), _INNER, end))
    return _stacked("The first steps", *panels)


def _learning(curves: list[Curve], metric: str, x: str, target: Target | None) -> str:
    # An untrained model's loss would flatten the rest of the chart.
    skip = int(metric == "test_loss" and all(len(curve.x) > 2 for curve in curves))
    values = [value for curve in curves for value in (*curve.low[skip:], *curve.high[skip:])]
    title, goal = METRIC_NAMES[metric].capitalize(), None
    if target:
        title, goal = f"{title} (target: {target.words(target.value)})", target.value
        values.append(goal)
    across = Axis.along(curves, x, AXIS_WORDS[x])
    return _stacked(title, _lines(curves, across, Axis.around(values), 360, goal))

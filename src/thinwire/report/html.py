"""One self-contained page: verdict, replay, table, curves, timeline, cluster, settings.

It opens from a file without a network: no font, script or picture is loaded. All text of the record
is escaped. Charts are inline SVG; the tabs work without scripts, hover values need them.
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from thinwire.report import svg
from thinwire.report.charts import (
    AXIS_WORDS,
    NARROW,
    WIDE,
    Axis,
    Chart,
    chart_pair,
    loss_axis,
    percent,
)
from thinwire.report.columns import columns_of, page_table, recommended, recorded_phases
from thinwire.report.compare import Comparison
from thinwire.report.curves import AXES, METRICS, Curve, curves_of, mean_loss_points
from thinwire.report.gantt import MAX_ROWS, gantt
from thinwire.report.overview import overview, rank_names
from thinwire.report.pages import fill
from thinwire.report.profiles import marks_of, profile_tables, split_name
from thinwire.report.reader import Record, RunRecord
from thinwire.report.record import Run
from thinwire.report.replay import replay
from thinwire.report.sample import samples_of
from thinwire.report.target import loss_metric
from thinwire.report.topology import cluster_of, slowness, topology
from thinwire.report.verdict import cautions, remarks, verdict
from thinwire.report.words import METRIC_NAMES
from thinwire.report.workers import first_runs, worker_table
from thinwire.units import format_count, format_time

_MOST_LINES = 8
_LOG_FROM = 6.0
_LOG_DECADES = 1000.0
_OWN_VALUES: dict[str, tuple[str, Callable[[float], str]]] = {
    "step_time": ("time of a step", format_time),
    "wait_share": ("share of the time spent waiting", percent),
    "bytes_per_second": ("Mbit/s sent", lambda rate: f"{8 * rate / 1e6:.3g}"),
}
"""The titles and units of what thinwire logs for every script."""


def report_html(record: Record, comparison: Comparison) -> str:
    """The page for a record.

    Args:
        record: as read.
        comparison: of the same record.
    """
    styles, chosen = _line_styles(comparison), recommended(comparison)
    curves = {(name, axis): curves_of(record, name, axis) for name in METRICS for axis in AXES}
    lost = [row for row in comparison.rows if row.time is not None and not row.kept]
    missed = [row for row in comparison.rows if row.time is None and row.times]
    metrics = [metric for metric in METRICS if curves[metric, "time"]]
    metrics.sort(key=lambda name: comparison.target is None or name != comparison.target.metric)
    # A script that evaluates only at its end would open on a chart of one dot.
    metrics.sort(key=lambda name: all(len(curve.x) < 2 for curve in curves[name, "time"]))
    steps, phases = recorded_phases(comparison)
    notices = list(cautions(record))
    if unfinished := sum(run.status not in ("ok", "failed") for run in record.runs):
        count = f"{unfinished} of {len(record.runs)} runs begun "
        count += "are still training" if record.is_live else "did not end"
        notices.insert(
            0, f"This record is incomplete: {count}. What follows is about the finished ones."
        )
    headline, lead = _headline(comparison)
    marks = list(marks_of(record.runs[0])) if len(record.runs) == 1 else []
    top = None
    if comparison.outcome and len(record.runs) == 1:
        top = overview(record.runs[0], comparison.rows[0], loss_metric(record))
    return record_page(
        "report.html",
        record,
        comparison=comparison,
        title=_title(comparison),
        verdict=headline,
        lead=lead,
        overview=top,
        facts=_facts(record, comparison),
        notices=notices,
        swatches={label: svg.swatch(style) for label, style in styles.items()},
        colours={label: svg.colour(style) for label, style in styles.items()},
        chosen=chosen,
        bars=sorted([*comparison.ranked, *lost, *missed], key=lambda row: row is not chosen),
        replay=replay(record, comparison, styles),
        table=page_table(comparison),
        remarks=[each for each in remarks(comparison, record) if each not in notices],
        samples=samples_of(record),
        metrics={metric: METRIC_NAMES[metric] for metric in metrics},
        axes={axis: axis for axis in AXES},
        panels={key: _panel(*key, x, comparison, marks) for key, x in curves.items() if x},
        hover=_curves_data(curves),
        steps=steps,
        phases=phases,
        workers=[(run, worker_table(rows)) for run, rows in first_runs(record)],
        profiles=list(profile_tables(record)),
        logged=list(_logged_charts(record)),
        wire_models=sorted({run.start.wire_model for run in record.runs if run.start.wire_model}),
        columns=columns_of(comparison),
    )


def record_page(template: str, record: Record, **values: Any) -> str:
    """Render a template that extends `record.html`, which adds timelines, cluster and settings."""
    cluster, lanes = cluster_of(record.header.cluster), []
    for label in record.labels:
        if run := next((each for each in record.of(label) if each.spans), None):
            slower = slowness(cluster, run.start.nodes)
            if all(drawn := [gantt(run, run.start.nodes, slower, width=w) for w in (WIDE, NARROW)]):
                lanes.append((run.start, *drawn))
    lines = sum(len(run.steps) + len(run.evals) + len(run.spans) for run in record.runs)
    values |= dict(METRICS=METRICS, AXES=AXES, MAX_ROWS=MAX_ROWS, lanes=lanes, cluster=cluster)
    return fill(
        template,
        header=record.header,
        commands=[shlex.join(each.command) for each in record.headers],
        is_single=len(record.runs) == 1,
        size=f"{len(record.runs)} run{'s' * (len(record.runs) != 1)}, {format_count(lines)} lines",
        settings=_shown_settings(record.header.settings),
        by_method=_method_settings(record),
        **(topology(cluster) if cluster else {}),
        **values,
    )


def _headline(comparison: Comparison) -> tuple[str, str]:
    """The verdict, and what follows it. Of a script's summary, or of the reasons for no verdict, it
    is only the first sentence."""
    text = verdict(comparison)
    if not comparison.outcome and comparison.chosen is comparison.favourite:
        return text, ""
    first, *rest = re.split(r"(?<=\.) ", text, maxsplit=1)
    return first, " ".join(rest)


def _title(comparison: Comparison) -> str:
    labels = [row.label for row in comparison.rows]
    what = f"comparison of {len(labels)} methods" if len(labels) > 1 else f"run of {labels[0]}"
    return f"{comparison.mode} {what}".strip()


def _facts(record: Record, comparison: Comparison) -> dict[str, Any]:
    settings, cluster = record.header.settings, cluster_of(record.header.cluster)
    sizes = sorted({run.start.num_params for run in record.runs})
    compared = {
        "methods": len(comparison.rows),
        "seeds each": len({run.start.seed for run in record.runs}),
    }
    return {
        "task": settings.get("task"),
        "script": settings.get("script"),
        "cluster": cluster.name if cluster else settings.get("cluster"),
        "workers": max((row.num_workers for row in comparison.rows), default=0) or None,
        **(compared if len(record.runs) > 1 else {}),
        "parameters": " or ".join(map(format_count, sizes)),
    }


def _shown_settings(settings: Mapping[str, Any]) -> dict[str, str]:
    """Those of a script's own run only repeat its command and its method's settings."""
    is_own_run = settings.get("verb") == "script"
    return {} if is_own_run else _flat(settings)


def _method_settings(record: Record) -> dict[str, str]:
    """What all methods share once, then a line for each with the rest."""
    flat = {
        name: _flat(own) for name in record.labels if (own := record.of(name)[0].start.settings)
    }
    first = next(iter(flat.values()), {}) if len(flat) > 1 else {}
    shared = {k: v for k, v in first.items() if all(own.get(k) == v for own in flat.values())}
    groups = {"all methods": shared} | {
        label: {k: v for k, v in own.items() if k not in shared} for label, own in flat.items()
    }
    return {label: ", ".join(map("=".join, own.items())) for label, own in groups.items() if own}


def _flat(settings: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    found = {}
    for key, value in settings.items():
        if isinstance(value, Mapping):
            found |= _flat(value, f"{prefix}{key}.")
        elif value is not None and value != "":
            found[prefix + key] = ", ".join(map(str, value if isinstance(value, list) else [value]))
    return found


def _line_styles(comparison: Comparison) -> dict[str, int]:
    """Label to style number; the baselines first, so that they look the same in every report."""
    first = [comparison.baselines[b] for b in ("alone", "ddp", "ssgd") if b in comparison.baselines]
    rest = [row.label for row in comparison.rows if row.label not in first]
    return {label: index for index, label in enumerate([*first, *rest])}


def _curves_data(curves: Mapping[tuple[str, str], Sequence[Curve]]) -> dict[str, Any]:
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


def _panel(
    metric: str,
    axis: str,
    curves: Sequence[Curve],
    comparison: Comparison,
    marks: Sequence[tuple[float, str]],
) -> list[Chart]:
    """One metric against one axis, wide and narrow. The marks are at times."""
    target = comparison.target
    goal = target.value if target and target.metric == metric else None
    crossings = {
        row.label: row.time.median for row in comparison.rows if row.time and axis == "time"
    }
    y_axis = _y_axis(metric, curves, goal)
    x_axis = _x_axis(axis, curves, comparison.mode, list(crossings.values()), y_axis.low)
    name = f"{METRIC_NAMES[metric]} against {axis}"
    options: dict[str, Any] = dict(name=name, target=goal, crossings=crossings)
    options["marks"] = marks if axis == "time" else ()
    return chart_pair(curves, _line_styles(comparison), x_axis, y_axis, (430, 320), **options)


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
        low = min([low, *(0.8 * x for x in crossings if x > 0)])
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
        return Axis(low=low, high=min(1.0, top + 0.06 * (top - low)) or 1.0, words=percent)
    return loss_axis([curve.mean for curve in curves], target)


def _logged_of(run: RunRecord) -> dict[str, dict[str, list[tuple[float, float]]]]:
    """Times and finite values, by name and by who logged them: "worker 2", "server"."""
    size = len(run.start.nodes)
    found: dict[str, dict[str, list[tuple[float, float]]]] = {}
    for line in [*run.steps, *run.values]:
        who = f"worker {line.rank}" if line.rank < size else "server"
        if line.rank > size:
            who = f"server {line.rank - size}"
        for key, value in line.values.items():
            about, name = split_name(key)
            if math.isfinite(value):
                found.setdefault(name, {}).setdefault(about or who, []).append((line.time, value))
    if run.mean_losses:  # single batches would show little but noise
        found.pop("loss", None)
        ranks = sorted({line.rank for line in run.mean_losses})
        for rank in ranks if len(ranks) > 1 else ():
            x, y = mean_loss_points(run, "time", rank)
            if len(x):
                curves = found.setdefault("training loss of each rank", {})
                curves[rank_names(run)[rank]] = list(zip(x.tolist(), y.tolist(), strict=True))
    elif "loss" in found:  # the other workers log theirs as a value, and worker 0 with its step
        for line in run.steps:
            if math.isfinite(line.loss):
                found["loss"].setdefault(f"worker {line.rank}", []).append((line.time, line.loss))
    return found


def _logged_charts(record: Record) -> Iterator[tuple[Run, list[Chart], int]]:
    """For each number that a method's first seed logged: run, charts, and lines left out."""
    for run in (record.of(label)[0] for label in record.labels):
        for name, by in _logged_of(run).items():
            curves = [Curve.through(who, sorted(by[who])) for who in sorted(by)[:_MOST_LINES]]
            x = Axis.along(curves, f"{run.start.mode} time", format_time)
            y = Axis.around([value for curve in curves for value in curve.mean])
            title = name
            if name in _OWN_VALUES:
                title, words = _OWN_VALUES[name]
                y = replace(y, words=words)
            charts = chart_pair(curves, None, x, y, (260, 220), name=title)
            yield run.start, charts, len(by) - len(curves)

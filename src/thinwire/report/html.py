"""One self-contained page: verdict, replay, table, curves, timeline, cluster, settings.

It opens from a file without a network: no font, script or picture is loaded. All text of the record
is escaped. Charts are inline SVG; the tabs work without scripts, hover values need them.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any

from thinwire.report import svg
from thinwire.report.charts import NARROW, WIDE
from thinwire.report.columns import columns_of, page_table, recommended
from thinwire.report.compare import Comparison
from thinwire.report.curves import AXES, METRICS
from thinwire.report.gantt import MAX_ROWS, gantt
from thinwire.report.pages import fill
from thinwire.report.phases import recorded_phases
from thinwire.report.pictures import curves_data, curves_of, line_styles, logged_charts, panel
from thinwire.report.reader import Record
from thinwire.report.replay import replay
from thinwire.report.sample import samples_of
from thinwire.report.topology import cluster_of, slowness, topology
from thinwire.report.verdict import cautions, remarks, verdict
from thinwire.report.words import METRIC_NAMES
from thinwire.report.workers import first_runs, worker_table
from thinwire.units import format_count


def report_html(record: Record, comparison: Comparison) -> str:
    """The page for a record.

    Args:
        record: as read.
        comparison: of the same record.
    """
    styles, curves, chosen = line_styles(comparison), curves_of(record), recommended(comparison)
    lost = [row for row in comparison.rows if row.time is not None and not row.kept]
    missed = [row for row in comparison.rows if row.time is None and row.times]
    metrics = [metric for metric in METRICS if curves[metric, "time"]]
    metrics.sort(key=lambda name: comparison.target is None or name != comparison.target.metric)
    steps, phases = recorded_phases(comparison)
    notices = list(cautions(record))
    if unfinished := sum(run.status not in ("ok", "failed") for run in record.runs):
        count = f"{unfinished} of {len(record.runs)} runs begun did not end"
        notices.insert(
            0, f"This record is incomplete: {count}. What follows is about the finished ones."
        )
    return record_page(
        "report.html",
        record,
        comparison=comparison,
        title=_title(comparison),
        verdict=verdict(comparison),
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
        panels={key: panel(*key, drawn, comparison) for key, drawn in curves.items() if drawn},
        hover=curves_data(curves),
        steps=steps,
        phases=phases,
        workers=[(run, worker_table(rows)) for run, rows in first_runs(record)],
        logged=list(logged_charts(record)),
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
        size=f"{len(record.runs)} runs, {format_count(lines)} lines",
        settings=_flat(record.header.settings),
        by_method=_method_settings(record),
        **(topology(cluster) if cluster else {}),
        **values,
    )


def _title(comparison: Comparison) -> str:
    labels = [row.label for row in comparison.rows]
    what = f"comparison of {len(labels)} methods" if len(labels) > 1 else f"run of {labels[0]}"
    return f"{comparison.mode} {what}".strip()


def _facts(record: Record, comparison: Comparison) -> dict[str, Any]:
    settings, cluster = record.header.settings, cluster_of(record.header.cluster)
    sizes = sorted({run.start.num_params for run in record.runs})
    return {
        "task": settings.get("task"),
        "script": settings.get("script"),
        "cluster": cluster.name if cluster else settings.get("cluster"),
        "workers": max((row.num_workers for row in comparison.rows), default=0) or None,
        "methods": len(comparison.rows),
        "seeds each": len({run.start.seed for run in record.runs}),
        "parameters": " or ".join(map(format_count, sizes)),
    }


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

"""The demo's page: every row's held-out loss over time and by step."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from thinwire.api._demo_run.results import Demo, Row
from thinwire.api._demo_run.setting import REAL_PAIR
from thinwire.report import svg
from thinwire.report.charts import Axis, Chart, chart_pair, loss_axis
from thinwire.report.curves import Curve
from thinwire.report.pages import fill

_HEIGHTS = (300, 240)

_STYLES = (4, 1, 0)
"""Of one host, DDP and thinwire. Only style 0 is a solid line."""


def write_report(demo: Demo) -> None:
    """Write report.html into the demo's folder."""
    styles = _styles(demo.rows)
    legend = {row.label: svg.swatch(styles[row.label]) for row in demo.rows}
    facts = {_label(row): f"{row.end.time:.1f} s, loss {row.end.loss:.4f}" for row in demo.rows}
    by_step = [
        Curve.through(row.label, [(x.step, x.loss) for x in row.measured]) for row in demo.rows
    ]
    steps = Axis(title="step", high=demo.setting.num_steps, words="{:g}".format)
    losses = loss_axis([curve.mean for curve in by_step], None)
    page = fill(
        "demo_run.html",
        verdict=demo.verdict,
        facts=facts,
        notes=_plain(demo.notes),
        imitated=_plain(demo.setting.imitated),
        traffic=[f"{row.label}: {row.traffic}" for row in demo.rows if row.traffic],
        by_time=loss_over_time(demo.rows),
        by_step=chart_pair(by_step, styles, steps, losses, _HEIGHTS, name="Loss by step"),
        legend=legend,
        commands={row.label: row.command for row in demo.rows} | {"the real pair": REAL_PAIR},
    )
    (demo.folder / "report.html").write_text(page, encoding="utf-8")


def loss_over_time(rows: Sequence[Row]) -> list[Chart]:
    """For a wide and for a narrow screen. The rows are in the order of `Demo.rows`."""
    curves = [
        Curve.through(_label(row), [(x.time, x.loss) for x in (*row.measured, *row.extrapolated)])
        for row in rows
    ]
    longest = max(row.end.time for row in rows)
    clock = Axis(title="time since the first step", high=longest, words="{:g} s".format)
    losses = loss_axis([curve.mean for curve in curves], None)
    return chart_pair(curves, _styles(rows), clock, losses, _HEIGHTS, name="Loss over time")


def _label(row: Row) -> str:
    return f"{row.label}, extrapolated" if row.extrapolated else row.label


def _styles(rows: Sequence[Row]) -> dict[str, int]:
    numbers = zip(rows, itertools.chain(_STYLES, itertools.count(max(_STYLES) + 1)), strict=False)
    return {label: style for row, style in numbers for label in (row.label, _label(row))}


def _plain(sentences: list[str]) -> list[str]:
    return [sentence.replace("`", "") for sentence in sentences]

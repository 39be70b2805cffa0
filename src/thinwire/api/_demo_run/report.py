"""The demo's page: every row's held-out loss over time and by step."""

from __future__ import annotations

from thinwire.api._demo_run.results import Demo
from thinwire.api._demo_run.setting import REAL_PAIR
from thinwire.report import svg
from thinwire.report.charts import Axis, chart_pair, loss_axis
from thinwire.report.curves import Curve
from thinwire.report.pages import fill
from thinwire.units import format_time

_HEIGHTS = (300, 240)


def write_report(demo: Demo) -> None:
    """Write report.html into the demo's folder."""
    styles = {row.label: style for style, row in enumerate(demo.rows)}
    legend = {label: svg.swatch(style) for label, style in styles.items()}
    by_time = []
    by_step = []
    facts = {}
    for row in demo.rows:
        by_step.append(Curve.through(row.label, [(x.step, x.loss) for x in row.measured]))
        label = f"{row.label}, extrapolated" if row.extrapolated else row.label
        points = [*row.measured, *row.extrapolated]
        by_time.append(Curve.through(label, [(x.time, x.loss) for x in points]))
        styles[label] = styles[row.label]
        facts[label] = f"{row.end.time:.1f} s, loss {row.end.loss:.4f}"
    longest = max(row.end.time for row in demo.rows)
    clock = Axis(title="time since the first step", high=longest, words=format_time)
    steps = Axis(title="step", high=demo.setting.num_steps, words="{:g}".format)
    losses = loss_axis([curve.mean for curve in by_time], None)
    page = fill(
        "demo_run.html",
        verdict=demo.verdict,
        facts=facts,
        notes=_plain(demo.notes),
        imitated=_plain(demo.setting.imitated),
        traffic=[f"{row.label}: {row.traffic}" for row in demo.rows if row.traffic],
        by_time=chart_pair(by_time, styles, clock, losses, _HEIGHTS, name="Loss over time"),
        by_step=chart_pair(by_step, styles, steps, losses, _HEIGHTS, name="Loss by step"),
        legend=legend,
        commands={row.label: row.command for row in demo.rows} | {"the real pair": REAL_PAIR},
    )
    (demo.folder / "report.html").write_text(page, encoding="utf-8")


def _plain(sentences: list[str]) -> list[str]:
    return [sentence.replace("`", "") for sentence in sentences]

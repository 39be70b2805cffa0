"""A plan's timelines and its pilot's losses as a picture."""

from typing import Any

from thinwire.report import figures
from thinwire.report.curves import Curve


def timelines_svg(title: str, timelines: Any, pilot: Any = None) -> str:
    """See `figures.timelines_svg`."""
    if pilot is None or not pilot.rows:
        return figures.timelines_svg(title, timelines)
    end = 2 * (pilot.common_time or max(each.times[-1] for each in pilot.rows))
    lines = [Curve.line(r.label, r.times, r.curve.losses, not r.curve.whole) for r in pilot.rows]
    return figures.timelines_svg(title, timelines, [line.until(end) for line in lines], pilot.task)

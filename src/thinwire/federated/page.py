"""The tables and the page that say who is in the result of a run between sites."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from thinwire.federated.attendance import Attendance, spans
from thinwire.report.charts import Chart
from thinwire.report.pages import fill
from thinwire.report.table import Table

Section = tuple[str, str, Table]
"""A title, a sentence and a table."""


def sites_table(sites: Mapping[str, Attendance], sizes: Mapping[str, int | None]) -> Table:
    """A row for each site. A size is missing where the site kept it."""
    table = Table("site", "training images", "rounds", "at the end", "classes lost with it")
    for name, own in sites.items():
        size = "–" if sizes.get(name) is None else f"{sizes[name]:,}"
        lost = ", ".join(own.lost_classes) or "–"
        table.add_row(name, size, spans(own.rounds), own.missing or "present", lost)
    return table


def sites_page(
    kicker: str,
    verdict: str,
    *,
    facts: Mapping[str, Any],
    notices: Sequence[str],
    sections: Sequence[Section],
    protection: Sequence[str],
    settings: Mapping[str, Any],
    charts: Sequence[Chart] = (),
) -> bytes:
    """An offline page. All values are escaped."""
    return fill(
        "sites.html",
        kicker=kicker,
        verdict=verdict,
        facts=facts,
        notices=notices,
        sections=sections,
        protection=protection,
        settings={key: str(value) for key, value in settings.items()},
        charts=charts,
    ).encode(errors="replace")

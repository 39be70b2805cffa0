"""Where a step's time goes, by phase."""

from __future__ import annotations

from thinwire._base.phases import PHASES
from thinwire.report.compare import Comparison, MethodSummary
from thinwire.report.table import Table
from thinwire.report.words import percent_words, time_words


def recorded_phases(
    comparison: Comparison,
) -> tuple[list[tuple[MethodSummary, float]], dict[str, str]]:
    """The methods that recorded phases, with their step times; and those phases, explained."""
    steps = [(row, step) for row in comparison.rows if (step := sum(row.phases.values())) > 0]
    return steps, {k: v for k, v in PHASES.items() if any(row.phases.get(k) for row, _ in steps)}


def phases_table(comparison: Comparison) -> Table | None:
    """Each method's step time and each phase's share of it; None if none was recorded."""
    steps, names = recorded_phases(comparison)
    table = Table("method", "a step", *names)
    for row, step in steps:
        shares = (percent_words(row.phases.get(name, 0.0) / step) for name in names)
        table.add_row(row.label, time_words(step), *shares)
    return table if steps else None

"""A result on the terminal, within 80 columns."""

from __future__ import annotations

from collections.abc import Iterable

from rich.console import Group, RenderableType
from rich.text import Text

from thinwire.report.table import Cell, Table
from thinwire.reproduce.line import KINDS, Line, Result

KIND_WORDS = "; ".join(f"{kind}: {meaning}" for kind, meaning in KINDS.items())
"""What the kinds of lines mean, in one sentence."""

HOLDS = {None: Cell(""), True: Cell("yes", mark="yes"), False: Cell("NO", mark="no")}


def report(result: Result) -> RenderableType:
    """Tables by section, what was assumed, and the verdict last."""
    parts: list[RenderableType] = [Text(result.title, style="bold"), Text(result.source)]
    for section, lines in result.sections().items():
        parts += [Text(), Text(section, style="bold"), _table(lines)]
        parts += [Text(f"- {line.name}: {line.note}") for line in lines if line.note]
    parts += [Text(), Text(f"{KIND_WORDS}.", style="dim")]
    parts += [Text(f"- {note}") for note in result.notes]
    parts += [Text(), Text(verdict(result), style="bold")]
    return Group(*parts, *(Text(f"- {text}") for text in failures(result)))


def failures(result: Result) -> list[str]:
    """The lines that don't hold, in words."""
    return [f"{x.section}: {x.name}: {figure(x.ours)}, wanted {x.wanted}" for x in result.failed]


def list_table(rows: Iterable[tuple[str, str]]) -> Table:
    """Names of reproductions and their titles."""
    return Table("name", "what is reproduced", rows=rows, left=2, wrap=True)


def verdict(result: Result) -> str:
    """How many judged lines hold, in a sentence."""
    judged = [line for line in result.lines if line.judged]
    if not judged:
        return f"{result.name}: nothing was judged."
    if not result.failed:
        return f"{result.name}: every line that is judged holds ({len(judged)})."
    return f"{result.name}: {len(result.failed)} of {len(judged)} judged lines do not hold:"


def figure(value: float | None) -> str:
    """Four significant digits.

    >>> figure(1234.56), figure(0.012345), figure(None)
    ('1235', '0.01235', '–')
    """
    if value is None:
        return "–"
    return f"{value:.0f}" if abs(value) >= 1000 else f"{value:.4g}"


def ratio_text(line: Line) -> str:
    """Ours over the published one.

    >>> ratio_text(Line(section="s", name="n", ours=9.0, published=10.0))
    '0.900'
    """
    return "–" if line.ratio is None else f"{line.ratio:.3f}"


def _table(lines: list[Line]) -> Table:
    units = {line.unit: None for line in lines}
    unit = f", {next(iter(units))}" if len(units) == 1 and next(iter(units)) else ""
    rows = [
        (x.name, figure(x.published), figure(x.ours), ratio_text(x), x.kind, HOLDS[x.holds])
        for x in lines
    ]
    return Table("line", f"published{unit}", "ours", "ratio", "kind", "holds", rows=rows, wrap=True)

"""A result on the terminal, within 80 columns, and as a picture or a page.

The picture has a panel for each section that has lines with a series and a published figure:
published to the right, ours upwards, both logarithmic, so that a line that agrees lies on the
diagonal. What was fitted is hollow; the band is 15 % wide to either side.
"""

from __future__ import annotations

import itertools
import math
import textwrap
from collections.abc import Iterable, Iterator

from markupsafe import Markup
from rich.console import Group, RenderableType
from rich.text import Text

from thinwire.api.reproduce.line import BASES, KINDS, Line, Result
from thinwire.report import svg
from thinwire.report.charts import Axis, Chart, frame, ticks
from thinwire.report.pages import fill
from thinwire.report.table import Cell, Table

KIND_WORDS = "; ".join(f"{kind}: {meaning}" for kind, meaning in KINDS.items())
"""What the kinds of lines mean, in one sentence."""

BASIS_WORDS = "; ".join(f"{basis}: {meaning}" for basis, meaning in BASES.items())
"""What lines rest on, in one sentence."""

HOLDS = {None: Cell(""), True: Cell("yes", mark="yes"), False: Cell("NO", mark="no")}

_WIDTH, _HEIGHT, _COLUMNS = 380, 330, 2
_LEFT, _RIGHT, _TOP, _BOTTOM = 52, 16, 46, 66
_TITLE = 30
_BAND = 1.15
_LETTERS = 46  # of a panel's title
_STYLES = (4, 1, 5, 3, 2, 0, 6, 7)


def report(result: Result) -> RenderableType:
    """Tables by section, what was assumed, and the verdict last."""
    parts: list[RenderableType] = [Text(result.title, style="bold"), Text(result.source)]
    for section, lines in result.sections().items():
        parts += [Text(), Text(section, style="bold"), _table(lines)]
        parts += [Text(f"- {line.name}: {line.note}") for line in lines if line.note]
    parts += [Text(), Text(f"{KIND_WORDS}.", style="dim"), Text(f"{BASIS_WORDS}.", style="dim")]
    parts += [Text(f"- {note}") for note in result.notes]
    parts += [Text(), *map(Text, evidence(result)), Text(verdict(result), style="bold")]
    parts += [Text(f"- {text}") for text in failures(result)]
    return Group(*parts, *([Text(result.summary, style="bold")] if result.summary else []))


def evidence(result: Result) -> list[str]:
    """What the verdict rests on and what it leaves out, in sentences."""
    running, others = result.count(running=True), result.count(running=False)
    sentences = []
    if running[1]:
        sentences.append("Judged lines that run the method: {} of {} hold.".format(*running))
    if any(line.judged and not line.basis for line in result.lines):
        sentences.append("Other judged lines: {} of {} hold.".format(*others))
    elif others[1]:
        sentences += [] if running[1] else ["No judged line runs a method."]
        sentences.append("Judged by a formula or by others' data: {} of {} hold.".format(*others))
    return sentences + [f"Not tested: {claim}." for claim in result.untested]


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
    basis = ["rests on"] if any(line.basis for line in lines) else []
    table = Table("line", f"published{unit}", "ours", "ratio", "kind", *basis, "holds", wrap=True)
    for x in lines:
        figures = figure(x.published), figure(x.ours), ratio_text(x)
        table.add_row(x.name, *figures, x.kind, *(x.basis for _ in basis), HOLDS[x.holds])
    return table


def picture_svg(result: Result) -> str:
    """The picture as one SVG document that needs nothing else."""
    return _chart(result).document()


def picture_page(result: Result) -> str:
    """A self-contained page: verdict, picture, tables, notes."""
    sections = []
    for section, lines in result.sections().items():
        titles = "line", "published", "ours", "unit", "ratio", "kind", "rests on", "wanted", "holds"
        table = Table(*titles)
        for x in lines:
            figures = figure(x.published), figure(x.ours), x.unit, ratio_text(x)
            table.add_row(x.name, *figures, x.kind, x.basis, x.wanted, HOLDS[x.holds])
        sections.append((section, table, [f"{x.name}: {x.note}" for x in lines if x.note]))
    return fill(
        "reproduce.html",
        result=result,
        verdict=verdict(result).rstrip(":"),
        failed=[*failures(result), *evidence(result)],
        picture=_chart(result).svg,
        kinds=f"{KIND_WORDS}. {BASIS_WORDS}",
        sections=sections,
    )


def _chart(result: Result) -> Chart:
    panels: list[Markup] = []
    for section, lines in result.sections().items():
        if drawn := [line for line in lines if line.series and line.published and line.ours > 0]:
            row, column = divmod(len(panels), _COLUMNS)
            panels.append(
                svg.moved(column * _WIDTH, _TITLE + row * _HEIGHT, *_panel(section, drawn))
            )
    height = _TITLE + math.ceil(len(panels) / _COLUMNS) * _HEIGHT
    body = svg.tag("g", svg.text("name", 12, 20, result.title), *panels)
    return Chart(result.title, _COLUMNS * _WIDTH, height, body)


def _panel(section: str, lines: list[Line]) -> Iterator[Markup]:
    values = [v for line in lines for v in (line.ours, line.published) if v]
    low, high = min(values) / 1.4, max(values) * 1.4
    title = next((f"published, {line.unit}" for line in lines if line.unit), "published")
    axis = Axis(
        title=title, low=low, high=high, log=True, words=figure, numbers=ticks(low, high, 5, True)
    )
    x, y = axis.scale(_LEFT, _WIDTH - _RIGHT), axis.scale(_HEIGHT - _BOTTOM, _TOP)
    for i, row in enumerate(textwrap.wrap(section, _LETTERS, max_lines=2, placeholder=" …")[::-1]):
        yield svg.text("name", _LEFT, 32 - 15 * i, svg.tag("title", section), row)
    yield frame(axis, axis, x, y, _WIDTH, _HEIGHT - 27)
    yield svg.tag("text", "ours", css="axis", transform=f"translate(12 {_HEIGHT // 2}) rotate(-90)")
    upper = [(low, low), (low, low * _BAND), (high / _BAND, high), (high, high)]
    band = [(x(a), y(b)) for a, b in upper] + [(x(b), y(a)) for a, b in reversed(upper)]
    yield svg.polygon("tolerance", band) + svg.rule("base", x.start, y.start, x.end, y.end)
    styles = dict(zip(dict.fromkeys(line.series for line in lines), itertools.cycle(_STYLES)))
    for line in lines:
        assert line.published is not None
        css = "mark hollow" if line.kind == "fitted" else "mark"
        mark = svg.marker(styles[line.series], x(line.published), y(line.ours), css=css)
        words = f"{line.name}: published {figure(line.published)}, ours {figure(line.ours)}"
        yield svg.hinted(f"{words} ({line.kind})", mark)
    at = float(_LEFT)
    for name, style in styles.items():
        yield svg.marker(style, at, _HEIGHT - 16) + svg.text("tick", at + 10, _HEIGHT - 12, name)
        at += 26 + 6.6 * len(name)

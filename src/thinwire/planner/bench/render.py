"""Cards on the terminal and as a page."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from rich.console import Group, RenderableType
from rich.text import Text

from thinwire.planner.bench.card import Card, Change, attainable
from thinwire.planner.bench.measure import Row
from thinwire.report import svg
from thinwire.report.charts import Axis, Chart, frame
from thinwire.report.pages import fill
from thinwire.report.table import Table
from thinwire.units import format_compute, format_count, format_energy, format_power, format_time

CAPTION = "Samples are images, tokens or frames, else whole steps. *: limited by the memory."

_OWN_CAPTION = (
    "Training is a forward pass, a loss, a backward pass and a step of SGD with momentum. A step "
    "of inference is the latency of one batch."
)

_SPEED = ("step", "±", "samples/s", "reaches", "roofline")
_ENERGY = ("power", "J/sample", "above idle")
_STYLES = {"matmul": 4, "conv": 1, "attention": 5, "recurrent": 3}


def card_report(card: Card) -> RenderableType:
    """For each mode a table of speed and one of energy, and below what spoils rows."""
    parts: list[RenderableType] = [Text(card.device, style="bold")]
    if "model" in card.about:
        parts.append(Text(str(card.about["model"])))
    for mode, rows in card.by_mode().items():
        found = columns(card, rows)
        for group in (_SPEED, _ENERGY):
            if titles := [title for title in group if title in found]:
                table = Table(mode, *titles)
                for index, row in enumerate(rows):
                    table.add_row(row.name, *(found[title][index] for title in titles))
                parts += [table, Text()]
    return Group(
        *parts, Text(_caption(card), "dim"), *(Text(f"- {text}") for text in card_remarks(card))
    )


def _caption(card: Card) -> str:
    return _OWN_CAPTION if "model" in card.about else CAPTION


def columns(card: Card, rows: Sequence[Row]) -> dict[str, list[str]]:
    """The cells of some rows, by title; columns without any are left out."""
    cells = [_cells(card, row) for row in rows]
    found = {t: [each.get(t, "") for each in cells] for t in (*_SPEED, *_ENERGY, "setup")}
    return {title: texts for title, texts in found.items() if any(texts)}


def _cells(card: Card, row: Row) -> dict[str, str]:
    if not row.times:
        return {"step": "failed"}
    share, above = card.share(row), card.above_idle(row)
    memory = "*" if card.limit(row) == "memory" else " "
    moved = f"{row.nbytes / row.time / 1e9:.3g} GB/s" if row.nbytes else ""
    return {
        "step": format_time(row.time),
        "±": f"{100 * row.spread:.0f} %",
        "samples/s": "" if row.unit == "step" else format_count(row.samples / row.time),
        "reaches": format_compute(row.rate) if row.flops else moved,
        "roofline": "" if share is None else f"{100 * share:.0f} %{memory}",
        "power": format_power(row.watts) if row.watts else "",
        "J/sample": format_energy(row.joules) if row.joules else "",
        "above idle": format_energy(above) if above else "",
        "setup": format_time(row.setup),
    }


def card_remarks(card: Card) -> Iterator[str]:
    """Why rows failed, what spoils others, and where the joules come from."""
    labels: dict[str, list[str]] = {}
    for row in card.rows:
        for note in [row.error] if row.error else row.notes:
            labels.setdefault(note, []).append(row.label)
    for note, some in labels.items():
        listed = "" if len(some) > 5 else f": {'; '.join(some)}"
        yield f"{note}, {len(some)} of {len(card.rows)} rows{listed}"
    if card.meter:
        idle = f", {format_power(card.idle_watts)} at rest" if card.idle_watts else ""
        yield f"energy: {card.meter}{idle}"


def differences(first: Card, second: Card) -> Iterator[str]:
    """Unequal conditions of two cards, and the rows that can't be compared."""
    a, b = ({**card.about, "energy meter": card.meter} for card in (first, second))
    for key in a | b:
        if (one := a.get(key) or "none") != (two := b.get(key) or "none"):
            yield f"{key}: {one} on the first, {two} on the second"
    for name, card, other in (("first", first, second), ("second", second, first)):
        both = {row.label for row in other.rows if row.times}
        if alone := [row.label for row in card.rows if row.times and row.label not in both]:
            yield f"only measured on the {name}: {'; '.join(alone)}"


def change_table(changes: Sequence[Change]) -> Table:
    """One line a row that both cards have."""
    measured = any(change.energy for change in changes)
    table = Table("row", "speed of the second", "", "J/sample" if measured else "")
    for change in changes:
        verdict = ("faster" if change.ratio > 1 else "slower") if change.told else ""
        energy = f"{change.energy:.2f}×" if change.energy else ""
        table.add_row(change.name, f"{change.ratio:.2f}×", verdict, energy)
    return table


def bench_html(card: Card) -> str:
    """One self-contained page: bars, rooflines and all rows."""
    networks = [row for row in card.rows if row.kind == "model" and row.times]
    bars = {"rate reached": _bars([(row, row.rate) for row in networks], format_compute)}
    for unit in dict.fromkeys(row.unit for row in networks):
        joules = [(row, row.joules) for row in networks if row.unit == unit and row.joules]
        bars[f"energy per {unit}"] = _bars(joules, format_energy)
    modes = []
    for mode, rows in card.by_mode().items():
        shown = {"workload": [row.name for row in rows], **columns(card, rows)}
        table = Table(*shown, rows=zip(*shown.values(), strict=True))
        modes.append((mode, _roofline(card, rows), table))
    facts = card.about | ({"idle": format_power(card.idle_watts)} if card.idle_watts else {})
    values = dict(card=card, facts=facts, remarks=list(card_remarks(card)), caption=_caption(card))
    return fill("bench.html", bars=bars, modes=modes, **values)


def _bars(values: list[tuple[Row, float]], words: Callable[[float], str]) -> list[tuple[Any, ...]]:
    """The modes of a network stand together, each in its colour."""
    most = max((value for _, value in values), default=0.0)
    names, modes = [r.name for r, _ in values], list(dict.fromkeys(r.mode for r, _ in values))
    return [
        (row.label, svg.colour(4 + modes.index(row.mode)), value / most, words(value))
        for row, value in sorted(values, key=lambda pair: names.index(pair[0].name))
        if most
    ]


def _roofline(card: Card, rows: Sequence[Row]) -> dict[str, Any] | None:
    points = [(row.intensity, row) for row in rows if row.times and row.intensity]
    peak, bandwidth = card.peak(rows[0].mode.precision), card.bandwidth
    if not (points and peak and bandwidth):
        return None
    intensities = [ridge := peak / bandwidth, *(intensity for intensity, _ in points)]
    left, right = min(intensities) / 1.5, max(intensities) * 1.5
    low = min(left * bandwidth, *(row.rate for _, row in points)) / 1.5
    across = Axis(title="FLOP per byte", low=left, high=right, log=True, words="{:g}".format)
    up, charts = Axis(low=low, high=1.5 * peak, log=True, words=format_compute), []
    for width, height in ((1000, 380), (380, 280)):
        x, y = across.scale(92, width - 16), up.scale(height - 46, 12)
        roof = [(x(at), y(attainable(at, peak, bandwidth))) for at in (left, ridge, right)]
        body = frame(across, up, x, y, width, height) + svg.line(0, roof)
        for intensity, row in points:
            mark = svg.marker(_STYLES.get(row.kind, 0), x(intensity), y(row.rate), 5.5)
            body += svg.hinted(f"{row.name}: {format_compute(row.rate)}", mark)
        charts.append(Chart("roofline", width, height, body))
    legend = {row.kind: svg.marker(_STYLES.get(row.kind, 0), 26, 7, 5.5) for _, row in points}
    limits = f"{bandwidth / 1e9:.3g} GB/s and {format_compute(peak)}"
    return {"charts": charts, "legend": legend, "limits": limits}

"""Line charts as inline SVG; colours come from CSS: one picture for light, dark and print.

A chart is drawn once for wide and once for narrow screens, since text in a scaled picture would be
too small to read on a phone. Lines differ by colour, dash and end marker.
"""

from __future__ import annotations

import itertools
import math
import statistics
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from markupsafe import Markup

from thinwire.report import svg
from thinwire.report.curves import Curve
from thinwire.units import format_count, format_size, format_time

AXIS_WORDS = {"time": format_time, "steps": format_count, "bytes": format_size}
WIDE, NARROW = 1000, 360

_LABEL_HEIGHT = 15
_COLUMN_GAP = 80
_LONGEST_NAME = 20
_LETTER_WIDTH = 7.6


@dataclass(frozen=True, kw_only=True)
class Scale:
    """Data to pixels, linear or logarithmic.

    >>> Scale(low=0.0, high=10.0, start=0.0, end=100.0)(5.0)
    50.0
    """

    low: float
    high: float
    start: float
    end: float
    log: bool = False

    def __call__(self, value: float) -> float:
        if self.log:
            value = max(value, self.low)
            share = math.log(value / self.low) / math.log(self.high / self.low)
        else:
            share = (value - self.low) / (self.high - self.low)
        return self.start + share * (self.end - self.start)


@dataclass(frozen=True, kw_only=True)
class Axis:
    """What an axis shows: its title, its range, how its numbers are written, and which; empty:
    round ones."""

    title: str = ""
    low: float = 0.0
    high: float
    log: bool = False
    words: Callable[[float], str] = format_count
    numbers: Sequence[float] = ()

    @staticmethod
    def along(
        curves: Sequence[Curve], title: str, words: Callable[[float], str] = format_count
    ) -> Axis:
        """From zero to the end of the longest curve."""
        return Axis(title=title, high=max(curve.x[-1] for curve in curves) or 1.0, words=words)

    @staticmethod
    def around(values: Sequence[float]) -> Axis:
        """The range of the values, with a margin."""
        low, high = min(values), max(values)
        room = 0.05 * (high - low) or abs(high) or 1.0
        return Axis(low=low - room, high=high + room, words="{:g}".format)

    def scale(self, start: float, end: float) -> Scale:
        """This axis between two pixels."""
        return Scale(low=self.low, high=self.high, start=start, end=end, log=self.log)


@dataclass(frozen=True)
class Chart:
    """A drawn chart. `geometry` lets the page's script find the values under the mouse."""

    name: str
    width: int
    height: int
    body: Markup
    geometry: dict[str, float] = field(default_factory=dict)

    @property
    def svg(self) -> Markup:
        """For a page."""
        cursor = svg.tag("line", css="cursor", y1=14, y2=self.height - 44, hidden="hidden")
        return svg.picture(self.name, self.width, self.height, self.body, cursor)

    def document(self) -> str:
        """For a file."""
        return svg.document(self.name, self.width, self.height, self.body)


def ticks(low: float, high: float, count: int, log: bool = False) -> list[float]:
    """Round numbers that divide a range.

    >>> ticks(0.0, 11.0, 5)
    [0.0, 2.5, 5.0, 7.5, 10.0]
    >>> ticks(0.5, 200.0, 5, log=True)
    [1.0, 3.0, 10.0, 30.0, 100.0]
    """
    if log:
        first, last = math.floor(math.log10(low)), math.ceil(math.log10(high))
        for steps in ((1, 2, 5), (1, 3), (1,)):
            found = [
                step * 10.0**power
                for power in range(first, last + 1)
                for step in steps
                if low * 0.999 <= step * 10.0**power <= high * 1.001
            ]
            if len(found) <= count + 1:
                return found
        return found[:: max(1, math.ceil(len(found) / count))]
    raw = (high - low) / count
    power = 10.0 ** math.floor(math.log10(raw))
    step = next(m * power for m in (1, 2, 2.5, 5, 10) if m * power >= raw * 0.999)
    begin = math.ceil(low / step - 1e-9)
    return [round(i * step, 12) for i in range(begin, math.floor(high / step + 1e-9) + 1)]


def percent(share: float) -> str:
    """A share as an axis shows it."""
    return f"{100 * share:g} %"


def loss_axis(curves: Sequence[Sequence[float]], target: float | None) -> Axis:
    """Logarithmic if the loss falls tenfold. A loss that explodes leaves it at the top."""
    wanted = [] if target is None else [target]
    low = min([*map(min, curves), *wanted])
    first = statistics.median_low(curve[0] for curve in curves)
    high = max([min(max(map(max, curves)), first + 2 * abs(first)), *wanted])
    if 0 < 10 * low < high:
        return Axis(low=low / 1.2, high=high * 1.1, log=True, words="{:g}".format)
    return Axis.around([low, high])


def chart_pair(
    curves: Sequence[Curve],
    styles: Mapping[str, int] | None,
    x: Axis,
    y: Axis,
    heights: tuple[int, int],
    **options: Any,
) -> list[Chart]:
    """`line_chart` for a wide and for a narrow screen."""
    sizes = zip((WIDE, NARROW), heights, strict=True)
    return [line_chart(curves, styles, x, y, width=w, height=h, **options) for w, h in sizes]


def line_chart(
    curves: Sequence[Curve],
    styles: Mapping[str, int] | None,
    x_axis: Axis,
    y_axis: Axis,
    *,
    width: int,
    height: int,
    name: str,
    target: float | None = None,
    crossings: Mapping[str, float] | None = None,
    marks: Sequence[tuple[float, str]] = (),
) -> Chart:
    """Mean lines with their bands, the target, where it is crossed, and a label at each line's end.

    Args:
        curves: what to draw.
        styles: label to number, for colour, dash and marker; None counts from 0.
        x_axis: what runs to the right.
        y_axis: what runs upwards.
        width: of the picture, in its own pixels; at most 500 leaves out the labels at the ends.
        height: of the picture, in its own pixels.
        name: said to screen readers.
        target: a horizontal line, for the legend to explain.
        crossings: label to the x at which the target is reached.
        marks: vertical lines, each with its x and its name.
    """
    left, right, top, bottom = (58, 96, 14, 46) if width > 500 else (46, 14, 12, 42)
    if width > 500:
        longest = max((len(shortened(curve.label)) for curve in curves), default=0)
        right = max(right, round(16 + longest * _LETTER_WIDTH))
    styles = styles or {curve.label: style for style, curve in enumerate(curves)}
    x, y = x_axis.scale(left, width - right), y_axis.scale(height - bottom, top)
    lines = [_band(c, x, y, styles[c.label]) for c in curves if c.num_seeds > 1 and not _still(c)]
    lines += [svg.line(styles[c.label], _points(c, c.mean, x, y), c.partial) for c in curves]
    box = svg.tag("rect", x=left, y=top - 4, width=x.end - left + 4, height=y.start - top + 4)
    clip = f"clip-{zlib.crc32(ascii([name, box, lines]).encode())}"
    body = [svg.tag("clipPath", box, id=clip), frame(x_axis, y_axis, x, y, width, height)]
    if target is not None and y_axis.low < target < y_axis.high:
        body.append(svg.rule("target", x.start, y(target), x.end, y(target)))
    body.append(svg.tag("g", *lines, clip_path=f"url(#{clip})"))
    for row, (at, words) in enumerate(sorted(marks)):
        place = x(min(max(at, x_axis.low), x_axis.high))
        side, anchor = (-4, "end") if place > (x.start + x.end) / 2 else (4, "start")
        body.append(svg.rule("base", place, y.start, place, top))
        body.append(svg.text("tick", place + side, top + 10 + 14 * row, words, anchor=anchor))
    if target is not None and crossings:
        body += [svg.marker(styles[label], x(at), y(target)) for label, at in crossings.items()]
    body += [svg.marker(styles[label], a, b, 4.0) for a, b, label in _ends(curves, x, y)]
    if width > 500:
        body += _end_labels(curves, x, y)
    geometry = dict(left=left, right=x.end, low=x.low, high=x.high, log=x.log, width=width)
    return Chart(name, width, height, Markup().join(body), geometry)


def stacked_pair(
    edges: Sequence[float],
    parts: Mapping[str, Sequence[float]],
    x_axis: Axis,
    heights: tuple[int, int],
    name: str,
) -> list[Chart]:
    """Parts of a whole as bands on top of each other, for a wide and for a narrow screen.

    Args:
        edges: Where the stretches begin and end along the x axis.
        parts: By label, the part of each stretch. The first lies lowest, and has style 0.
        x_axis: What runs to the right.
        heights: Those of the two pictures.
        name: What screen readers say.
    """
    sizes = zip((WIDE, NARROW), heights, strict=True)
    return [_stacked(edges, parts, x_axis, width, height, name) for width, height in sizes]


def _stacked(
    edges: Sequence[float],
    parts: Mapping[str, Sequence[float]],
    x_axis: Axis,
    width: int,
    height: int,
    name: str,
) -> Chart:
    left, right, top, bottom = (58, 96, 14, 46) if width > 500 else (46, 14, 12, 42)
    y_axis = Axis(high=1.0, words=percent)
    x = x_axis.scale(left, width - right)
    y = y_axis.scale(height - bottom, top)
    spans = list(itertools.pairwise(map(x, edges)))
    bands = []
    labels = []
    floors = [0.0] * len(spans)
    for style, (label, values) in enumerate(parts.items()):
        ceilings = [floor + value for floor, value in zip(floors, values, strict=True)]
        lower, upper = (
            [(end, y(level)) for span, level in zip(spans, levels, strict=True) for end in span]
            for levels in (floors, ceilings)
        )
        band = svg.polygon(f"area {svg.colour(style)}", upper + lower[::-1])
        bands.append(svg.hinted(label, band))
        labels += _inner_label(shortened(label), spans, [*map(y, ceilings)], [*map(y, floors)])
        floors = ceilings
    body = Markup().join([frame(x_axis, y_axis, x, y, width, height), *bands, *labels])
    return Chart(name, width, height, body)


def _inner_label(
    label: str, spans: Sequence[tuple[float, float]], tops: list[float], bottoms: list[float]
) -> list[Markup]:
    """A band's name where the band has the most room for it. Nothing if it fits nowhere."""
    length = len(label) * _LETTER_WIDTH + 8
    places = []
    for first, (start, _) in enumerate(spans):
        covered = [i for i in range(first, len(spans)) if spans[i][0] < start + length]
        top = max(tops[i] for i in covered)
        bottom = min(bottoms[i] for i in covered)
        if start + length <= spans[-1][1] and bottom - top >= _LABEL_HEIGHT:
            places.append((round(bottom - top), start, (top + bottom) / 2))
    if not places:
        return []
    _, start, middle = max(places)
    return [svg.text("name", start + 4, middle + 4, label)]


def frame(x_axis: Axis, y_axis: Axis, x: Scale, y: Scale, width: int, height: int) -> Markup:
    """Grid lines, numbers and the title of the x axis, for a picture of that size."""
    parts = []
    for value in y_axis.numbers or ticks(y.low, y.high, 5, y.log):
        parts.append(svg.rule("grid", x.start, y(value), x.end, y(value)))
        parts.append(svg.text("tick", x.start - 7, y(value) + 4, y_axis.words(value), anchor="end"))
    for value in x_axis.numbers or ticks(x.low, x.high, 4 if width <= 500 else 8, x.log):
        parts.append(svg.rule("grid", x(value), y.start, x(value), y.start + 5))
        parts.append(svg.text("tick", x(value), y.start + 18, x_axis.words(value), anchor="middle"))
    parts.append(svg.rule("base", x.start, y.start, x.end, y.start))
    parts.append(
        svg.text("axis", (x.start + x.end) // 2, height - 6, x_axis.title, anchor="middle")
    )
    return Markup().join(parts)


@dataclass(frozen=True)
class _Words:
    """Where a line of text stands: its middle from the top, and from where to where it goes."""

    middle: float
    start: float
    end: float

    def hits(self, other: _Words) -> bool:
        """Whether one would be written on top of the other."""
        apart = abs(self.middle - other.middle) >= _LABEL_HEIGHT
        return not apart and other.start < self.end and self.start < other.end


def _still(curve: Curve) -> bool:
    """A method that sends nothing stands still on the axis of bytes."""
    return curve.x[0] == curve.x[-1] == 0.0


def _band(curve: Curve, x: Scale, y: Scale, style: int) -> Markup:
    upper, lower = _points(curve, curve.high, x, y), _points(curve, curve.low, x, y)
    return svg.polygon(f"band {svg.colour(style)}", upper + lower[::-1])


def _points(curve: Curve, ys: Sequence[float], x: Scale, y: Scale) -> list[tuple[float, float]]:
    """Pixel pairs. A logarithmic axis has no place for those before its start."""
    if _still(curve):
        return [(x.start, y(ys[-1])), (x.end, y(ys[-1]))]
    shown = [(a, b) for a, b in zip(curve.x, ys, strict=True) if not x.log or a >= x.low * 0.999]
    return [(x(a), y(b)) for a, b in shown or [(curve.x[-1], ys[-1])]]


def _ends(curves: Sequence[Curve], x: Scale, y: Scale) -> list[tuple[float, float, str]]:
    """Where each line ends, inside the picture, and its label."""
    return [
        (x.end if _still(c) else x(c.x[-1]), min(max(y(c.mean[-1]), y.end), y.start), c.label)
        for c in curves
    ]


def _end_labels(curves: Sequence[Curve], x: Scale, y: Scale) -> list[Markup]:
    """The names beside the lines' ends, moved where they would hit each other or a curve."""
    taken: list[_Words] = []
    points = [_Words(y(b), x(a), x(a)) for c in curves for a, b in zip(c.x, c.mean, strict=True)]
    ends, parts = _ends(curves, x, y), []
    columns: list[list[tuple[float, float, str]]] = []
    for end in sorted(ends):
        if columns and end[0] - columns[-1][0][0] < _COLUMN_GAP:
            columns[-1].append(end)
        else:
            columns.append([end])
    for column in columns:
        place_x = max(a for a, _, _ in column) + 13
        column.sort(key=lambda end: end[1])
        for (a, b, label), place in zip(column, _apart([b for _, b, _ in column], y), strict=True):
            name = shortened(label)
            length = len(name) * _LETTER_WIDTH
            steps = sorted(range(-5, 6), key=abs)
            tried = [_Words(place + i * _LABEL_HEIGHT, place_x, place_x + length) for i in steps]
            free = [
                w for w in tried if y.end <= w.middle <= y.start and not any(map(w.hits, taken))
            ]
            if not free:
                continue  # a name on top of another would name none
            words = min(free, key=lambda each: sum(map(each.hits, points)))
            taken.append(words)
            place = words.middle
            if abs(place - b) > 2 or place_x - a > 16:
                parts.append(svg.rule("leader", a + 5, b, place_x - 2, place))
            parts.append(svg.text("name halo", place_x, place + 4, name))
    return parts


def shortened(name: str, most: int = _LONGEST_NAME) -> str:
    """A name of at most so many letters."""
    return name if len(name) <= most else f"{name[: most - 1]}…"


def _apart(wanted: list[float], y: Scale) -> list[float]:
    """Places from top to bottom, a line's height apart, as near to the wanted ones as that lets."""
    places: list[float] = []
    for value in wanted:
        places.append(max(value, places[-1] + _LABEL_HEIGHT) if places else value)
    shift = (places[-1] - wanted[-1]) / 2
    shift = min(shift, places[0] - y.end - 4)
    shift = max(shift, places[-1] - y.start + 6)
    return [place - shift for place in places]

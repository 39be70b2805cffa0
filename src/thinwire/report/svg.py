"""SVG elements. Text and attribute values are escaped; `templates/drawing.css` has the styles."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable

from markupsafe import Markup, escape

from thinwire.report.pages import fill

_DASHES = (None, "9 4", "2 3", "10 3 2 3", "5 3", "14 4", "1 3 6 3", "7 2 2 2 2 2")
_COLOURS = 12
_NOT_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


def tag(name: str, /, *children: str, **attributes: object) -> Markup:
    """An element. `css` is its class, `_` in a key is `-`, and None omits an attribute.

    >>> print(tag("text", "a < b", css="tick", x=1 / 3, text_anchor="end", y=None))
    <text class="tick" x="0.3" text-anchor="end">a &lt; b</text>
    """
    head = name
    for key, value in attributes.items():
        if value is not None:
            shown = f"{value:.1f}" if isinstance(value, float) else escape(value)
            head += f' {"class" if key == "css" else key.replace("_", "-")}="{shown}"'
    return Markup(f"<{head}>{Markup().join(children)}</{name}>" if children else f"<{head}/>")


def text(css: str, x: float, y: float, *words: str, anchor: str | None = None) -> Markup:
    """Text on the baseline `y`; `anchor` is "middle" or "end"."""
    return tag("text", *words, css=css, x=x, y=y, text_anchor=anchor)


def rule(css: str, x1: float, y1: float, x2: float, y2: float) -> Markup:
    """A straight line."""
    return tag("line", css=css, x1=x1, y1=y1, x2=x2, y2=y2)


def polygon(css: str, points: Iterable[tuple[float, float]]) -> Markup:
    """A closed shape."""
    return tag("path", css=css, d=f"{_through(points)}z")


def line(style: int, points: Iterable[tuple[float, float]], faint: bool = False) -> Markup:
    """A line in a numbered style. Dashes shift when colours repeat."""
    dash = _DASHES[(style + style // _COLOURS) % len(_DASHES)]
    css = f"line{' partial' * faint} {colour(style)}"
    return tag("path", css=css, stroke_dasharray=dash, d=_through(points))


def _through(points: Iterable[tuple[float, float]]) -> str:
    return "M" + "L".join(f"{x:.1f} {y:.1f}" for x, y in points)


def colour(style: int) -> str:
    """The CSS class of a style's colour; there are twelve."""
    return f"s{style % _COLOURS}"


def marker(style: int, x: float, y: float, size: float = 4.5, css: str = "mark") -> Markup:
    """A shape that tells lines apart without colour. No two of the first 64 styles look alike."""
    points = _SHAPES[(style + 3 * (style // _COLOURS)) % len(_SHAPES)]
    return polygon(f"{css} {colour(style)}", ((x + a * size, y + b * size) for a, b in points))


def swatch(style: int) -> Markup:
    """A style's line and marker for a legend, 34 by 14 pixels."""
    return line(style, [(0, 7), (34, 7)]) + marker(style, 17, 7)


def patch(style: int) -> Markup:
    """A style's filled area for a legend, as large as a `swatch`."""
    return tag("rect", css=f"area {colour(style)}", width=34, height=14)


def hinted(hint: str, part: Markup) -> Markup:
    """A part that shows a text when the mouse points at it."""
    return tag("g", tag("title", hint), part)


def moved(x: float, y: float, *parts: Markup) -> Markup:
    """Parts with their origin at (x, y)."""
    return tag("g", *parts, transform=f"translate({x} {y})")


def picture(label: str, width: int, height: int, *parts: str, xmlns: str | None = None) -> Markup:
    """A picture inside a page; `label` is for screen readers."""
    box = f"0 0 {width} {height}"
    return tag("svg", *parts, xmlns=xmlns, viewBox=box, role="img", aria_label=label)


def document(label: str, width: int, height: int, *parts: Markup) -> str:
    """A picture as the text of a self-contained file."""
    style = tag("style", fill("drawing.css", standalone=True))
    whole = picture(label, width, height, style, *parts, xmlns="http://www.w3.org/2000/svg")
    return _NOT_XML.sub(" ", f"{whole}\n")


def _ring(corners: int, radius: float, turn: float = 0.0) -> list[tuple[float, float]]:
    angles = [2 * math.pi * (i / corners + turn) for i in range(corners)]
    return [(radius * math.sin(angle), -radius * math.cos(angle)) for angle in angles]


_PLUS = [(1.2, 0.4), (0.4, 0.4), (0.4, 1.2)]
_PLUS = [
    (a * p - b * q, a * q + b * p) for p, q in ((1, 0), (0, 1), (-1, 0), (0, -1)) for a, b in _PLUS
]
_SHAPES = (
    _ring(16, 1.05),
    _ring(4, 1.35, 1 / 8),
    _ring(3, 1.4),
    _ring(4, 1.35),
    _ring(3, 1.4, 1 / 2),
    _PLUS,
    _ring(5, 1.25),
    [(0.71 * (a - b), 0.71 * (a + b)) for a, b in _PLUS],
)

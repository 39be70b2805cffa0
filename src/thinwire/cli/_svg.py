"""What the command line's pictures have in common: their width, colours and frame."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape

__all__ = ["LINES_CSS", "MARGIN", "WIDTH", "document", "placed"]

WIDTH = 900
MARGIN = 16

_CSS = """
svg { font: 12px system-ui, sans-serif; background: #fff; color: #1b1f24; }
text { fill: currentColor; } .title { font-size: 14px; font-weight: 600; }
.panel { font-weight: 600; } .tick { font-size: 11px; opacity: .75; }
.grid { stroke: currentColor; stroke-opacity: .15; }
.compute { fill: #2f6db3; } .send { fill: #d9680f; } .wait { fill: #dfe4ea; }
.slow { fill: #8a4b00; }
@media (prefers-color-scheme: dark) {
  svg { background: #12161b; color: #e6eaef; }
  .compute { fill: #5a9be0; } .send { fill: #ff9a4d; } .wait { fill: #2c343d; }
  .slow { fill: #f3c06b; }
}
@media print { svg { background: #fff; color: #000; } }
"""

_LIGHT = ("#3d444d", "#c44e00", "#b07a00", "#9a4a86", "#0068b3", "#00805c", "#7a5230", "#2a8fcb")
_DARK = ("#c9d1d9", "#ff8a50", "#f0c040", "#e39ac9", "#5aaef0", "#3ecf9b", "#d0a27a", "#8fd8ff")
"""Of lines, as in a comparison's report."""


def _colours(values: Sequence[str]) -> str:
    return "".join(
        f".line.s{i} {{ stroke: {value}; }} .mark.s{i} {{ fill: {value}; }}\n"
        for i, value in enumerate(values)
    )


LINES_CSS = f"""
.line {{ fill: none; stroke-width: 2; stroke-linejoin: round; }} .line.partial {{ opacity: .6; }}
.base, .leader {{ stroke: currentColor; stroke-opacity: .5; fill: none; }}
.cursor {{ display: none; }} .axis {{ font-size: 11px; }} .name {{ font-size: 12px; }}
{_colours(_LIGHT)}@media (prefers-color-scheme: dark) {{
{_colours(_DARK)}}}
"""
"""For what `report.charts.line_chart` draws."""


def placed(svg: str, y: int, height: int) -> str:
    """A chart as a part of a document, over its whole width.

    Args:
        svg: an element of `WIDTH - 2 * MARGIN` by `height` pixels.
        y: of its upper edge.
        height: see `svg`.
    """
    box = f'x="{MARGIN}" y="{y}" width="{WIDTH - 2 * MARGIN}" height="{height}"'
    return str(svg).replace("<svg ", f"<svg {box} ", 1)


def document(title: str, height: int, parts: Sequence[str], css: str = "") -> str:
    """An SVG document that needs nothing else.

    Args:
        title: said to screen readers.
        height: in pixels; the width is `WIDTH`.
        parts: what is drawn.
        css: rules beside those that all pictures have.
    """
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img" '
        f'aria-label="{escape(title)}"><style>{_CSS}{css}</style>{"".join(parts)}</svg>\n'
    )

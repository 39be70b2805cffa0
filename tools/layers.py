"""Draws the groups of packages, from their table in docs/design.md.

python tools/layers.py
"""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).parents[1] / "docs"

PATHS = {
    "thinwire share": ("#f7cf9a", "hosts share"),
    "thinwire run --method": ("#b5d3f3", "run loop methods worker collectives wire"),
}
"""For each command, a colour and the packages to read first."""

WIDTH = 860
GROUPS_LEFT = 44
PACKAGES_LEFT = 286
LINE_HEIGHT = 30
LETTER_WIDTH = 8
GAP = 6


def groups() -> dict[str, list[str]]:
    """The packages of each group. Groups and packages both come highest first."""
    page = (DOCS / "design.md").read_text(encoding="utf-8")
    table = page.partition("| group | packages |")[2].partition("\n\n")[0]
    rows = re.findall(r"^\| (.*?) \| (.*?) \|", table, re.MULTILINE)
    return {group: re.findall(r"`(\w+)`", packages) for group, packages in rows}


def picture() -> str:
    """The SVG text."""
    parts = []
    top = 12
    for group, packages in groups().items():
        boxes, bottom = _packages(packages, top + GAP)
        parts.append(_box(GROUPS_LEFT, top, WIDTH - GROUPS_LEFT - 12, bottom - top, "#eef0f3"))
        place = f'x="{GROUPS_LEFT + 12}" y="{(top + bottom) // 2 + 5}"'
        parts += [f'<text {place} font-weight="bold">{group}</text>', *boxes]
        top = bottom + GAP
    parts += [*_arrow(top - GAP), *_legend(top + 22)]
    style = 'font-family="sans-serif" font-size="14" fill="#1c2128"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {top + 38}" {style}>'
    return "\n".join([head, '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>\n"])


def _packages(names: list[str], y: int) -> tuple[list[str], int]:
    """A box for each package, in as many lines as they need, and where the last line ends."""
    colours = {name: colour for colour, path in PATHS.values() for name in path.split()}
    parts = []
    x = PACKAGES_LEFT
    for name in names:
        width = LETTER_WIDTH * (len(name) + 2)
        if x + width > WIDTH - 12 - GAP:
            x = PACKAGES_LEFT
            y += LINE_HEIGHT
        parts.append(_box(x, y, width, LINE_HEIGHT - GAP, colours.get(name, "white")))
        style = 'font-family="monospace" font-size="13" text-anchor="middle"'
        parts.append(f'<text x="{x + width // 2}" y="{y + 16}" {style}>{name}</text>')
        x += width + GAP
    return parts, y + LINE_HEIGHT


def _arrow(bottom: int) -> list[str]:
    turned = f'transform="translate(20 {bottom // 2}) rotate(-90)" text-anchor="middle"'
    return [
        f'<path d="M30 12V{bottom}m-5 -10l5 10l5 -10" fill="none" stroke="#1c2128"/>',
        f"<text {turned}>imports point down</text>",
    ]


def _legend(y: int) -> list[str]:
    parts = [f'<text x="{GROUPS_LEFT + 12}" y="{y}">the packages to read first for</text>']
    for place, (command, (colour, _)) in enumerate(PATHS.items()):
        x = PACKAGES_LEFT + 170 * place
        parts += [_box(x, y - 14, 18, 18, colour), f'<text x="{x + 26}" y="{y}">{command}</text>']
    return parts


def _box(x: int, y: int, width: int, height: int, colour: str) -> str:
    return f'<rect x="{x}" y="{y}" width="{width}" height="{height}" rx="4" fill="{colour}"/>'


if __name__ == "__main__":
    (DOCS / "images/layers.svg").write_text(picture())

"""Draws the picture of the page on concepts. It is a sketch, and no measurement.

python tools/concepts.py
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

PICTURE = Path(__file__).parents[1] / "docs/images/concepts.svg"
COLOURS = {"computes": "#2f6fb3", "sends": "#e08a1e", "waits": "#d5d9de"}
MACHINES = ("fast machine", "slow machine")
LEFT = 130
SPAN = 648
BAR = 16


class Way(NamedTuple):
    """One way to train. All times are in pixels.

    Args:
        title: The heading of its timelines.
        step_times: The time in which each machine computes its batch.
        exchange: The time for which a step waits for the link. With 0, it sends in the background.
    """

    title: str
    step_times: tuple[int, int]
    exchange: int


# The two machines' speeds are as 2 to 1, so two thirds of a global batch take the fast one 48.
WAYS = (
    Way("DDP on a fast link: the fast machine waits for the slow one", (36, 72), 5),
    Way("Exact gradients with unequal batches: both finish together", (48, 48), 5),
    Way("DDP on a slow link: both wait for the link", (36, 72), 144),
    Way("Continuous averaging with unequal batches: both send while they compute", (48, 48), 0),
)


def one_step(way: Way, step_time: int) -> list[tuple[str, int]]:
    """What one machine does in a step, and for how long."""
    idle = max(way.step_times) - step_time
    phases = [("computes", step_time), ("waits", idle), ("sends", way.exchange)]
    return [(kind, length) for kind, length in phases if length]


def picture() -> str:
    """The SVG text."""
    parts = []
    y = 24
    for way in WAYS:
        parts.append(f'<text x="12" y="{y}" font-weight="bold">{way.title}</text>')
        num_steps = SPAN // (max(way.step_times) + way.exchange)
        for name, step_time in zip(MACHINES, way.step_times, strict=True):
            y += BAR + 10
            x = LEFT
            parts.append(f'<text x="12" y="{y}">{name}</text>')
            for kind, length in one_step(way, step_time) * num_steps:
                parts.append(_bar(x, y - 13, length - 1, BAR, kind))
                x += length
            if not way.exchange:
                parts.append(_bar(LEFT, y + 4, x - LEFT - 1, 4, "sends"))
            parts.append(f'<text x="{LEFT + SPAN + 8}" y="{y}">{num_steps} steps</text>')
        y += 38
    for place, kind in enumerate(COLOURS):
        x = LEFT + 120 * place
        parts += [_bar(x, y - 13, BAR, BAR, kind), f'<text x="{x + 24}" y="{y}">{kind}</text>']
    size = f'viewBox="0 0 860 {y + 18}" font-family="sans-serif" font-size="14" fill="#1c2128"'
    back = '<rect width="100%" height="100%" fill="white"/>'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size}>', back, *parts, "</svg>\n"])


def _bar(x: int, y: int, width: int, height: int, kind: str) -> str:
    return f'<rect x="{x}" y="{y}" width="{width}" height="{height}" fill="{COLOURS[kind]}"/>'


if __name__ == "__main__":
    PICTURE.write_text(picture())

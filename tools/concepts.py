"""Draws the picture of the page on concepts.

python tools/concepts.py
"""

from __future__ import annotations

from pathlib import Path

PICTURE = Path(__file__).parents[1] / "docs/images/concepts.svg"
COLOURS = {"computes": "#2f6fb3", "sends": "#e08a1e", "waits": "#d5d9de"}
STEP_TIMES, EXCHANGE, SPAN = {"fast machine": 1, "slow machine": 2}, 4, 36
LEFT, UNIT, BAR = 130, 18, 20

ROUNDS = {
    "DDP: an exchange in every step": (1, 1),
    "Local steps: an exchange after 4 steps": (4, 4),
    "Steps by speed: the fast machine takes twice as many": (8, 4),
}
"""The steps that each machine takes between two exchanges."""


def timeline(steps: int, step_time: int, longest: int) -> list[tuple[str, int]]:
    """What one machine does, and for how long, until the picture's end."""
    idle = longest - steps * step_time
    one = [("computes", step_time)] * steps + [("waits", idle)] * bool(idle) + [("sends", EXCHANGE)]
    return one * (SPAN // (longest + EXCHANGE))


def picture() -> str:
    """The SVG text."""
    parts, y = [], 26
    for title, counts in ROUNDS.items():
        parts.append(f'<text x="12" y="{y}" font-weight="bold">{title}</text>')
        machines = list(zip(STEP_TIMES.items(), counts, strict=True))
        longest = max(time * steps for (_, time), steps in machines)
        for (name, time), steps in machines:
            y, x, done = y + BAR + 6, LEFT, timeline(steps, time, longest)
            parts.append(f'<text x="12" y="{y}">{name}</text>')
            for kind, length in done:
                parts.append(_bar(x, y, length * UNIT - 2, kind))
                x += length * UNIT
            taken = sum(kind == "computes" for kind, _ in done)
            parts.append(f'<text x="{x + 8}" y="{y}">{taken} steps</text>')
        y += 44
    for place, kind in enumerate(COLOURS):
        x = LEFT + 120 * place
        parts += [_bar(x, y, 16, kind), f'<text x="{x + 24}" y="{y}">{kind}</text>']
    size = f'viewBox="0 0 860 {y + 18}" font-family="sans-serif" font-size="14" fill="#1c2128"'
    back = '<rect width="100%" height="100%" fill="white"/>'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size}>', back, *parts, "</svg>\n"])


def _bar(x: int, y: int, width: int, kind: str) -> str:
    return f'<rect x="{x}" y="{y - 15}" width="{width}" height="{BAR}" fill="{COLOURS[kind]}"/>'


if __name__ == "__main__":
    PICTURE.write_text(picture())

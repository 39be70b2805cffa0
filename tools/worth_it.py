"""Draws images/worth_it.svg: the advice of `thinwire plan` by model size, link and machines."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from thinwire.planner import make_workload, quick_cluster
from thinwire.planner.advise import advice_for

__all__ = ["chart"]

STEP_TIME, STEPS = 0.5, 10_000
MACHINES = (2, 4, 16)
PARAMETERS = {"1B": 10**9, "100M": 10**8, "10M": 10**7, "1M": 10**6}
LINKS = {"10 Mbit/s": 1.25e6, "100 Mbit/s": 1.25e7, "1 Gbit/s": 1.25e8, "10 Gbit/s": 1.25e9}
COLOURS = {"alone": "#e4e4e4", "ssgd": "#a5cdf0", "continuous": "#c9ead9"}
WIDTH, HEIGHT = 960, 400
LEFT, TOP, CELL_WIDTH, CELL_HEIGHT, GAP = 80, 92, 70, 62, 14


def chart() -> str:
    """The whole SVG, on white so that it can be read on a dark page."""
    title = "The method that auto takes, and its speed-up over one machine on the same samples"
    given = f"{STEPS:,} steps of {STEP_TIME} s, which don't wait for their rounds"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" '
        'font-family="Helvetica, Arial, sans-serif" text-anchor="middle" fill="#1c1c1c">',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        _text(WIDTH / 2, 26, title, 17, "bold"),
        _text(WIDTH / 2, 47, given, 13),
        _text(LEFT / 2, TOP - 10, "parameters"),
        _text(WIDTH / 2, HEIGHT - 16, "link of each machine"),
    ]
    for row, name in enumerate(PARAMETERS):
        parts.append(_text(LEFT / 2, TOP + (row + 0.55) * CELL_HEIGHT, name, 14))
    for index, machines in enumerate(MACHINES):
        parts += _panel(LEFT + index * (len(LINKS) * CELL_WIDTH + GAP), machines)
    return "\n".join([*parts, "</svg>\n"])


def _panel(left: int, machines: int) -> Iterator[str]:
    yield _text(left + len(LINKS) * CELL_WIDTH / 2, TOP - 10, f"{machines} machines", 14, "bold")
    for column, (link, rate) in enumerate(LINKS.items()):
        x = left + column * CELL_WIDTH
        middle = x + CELL_WIDTH / 2
        cluster, _ = quick_cluster(machines, rate)
        yield _text(middle, TOP + len(PARAMETERS) * CELL_HEIGHT + 18, link)
        for row, params in enumerate(PARAMETERS.values()):
            workload = make_workload(params=params, step_time=STEP_TIME)
            advice = advice_for(workload, cluster, steps=STEPS)
            speedup = max(STEP_TIME / advice.best.batch_time, 1)
            choice = "alone" if advice.one_machine else advice.best.method
            colour = COLOURS[choice]
            y = TOP + row * CELL_HEIGHT
            yield (
                f'<rect x="{x + 1}" y="{y + 1}" width="{CELL_WIDTH - 2}" '
                f'height="{CELL_HEIGHT - 2}" rx="3" fill="{colour}"/>'
            )
            yield _text(middle, y + 23, "1 machine" if choice == "alone" else choice, 11)
            yield _text(middle, y + 44, f"{speedup:.1f}×", 17, "bold")


def _text(x: float, y: float, text: str, size: int = 12, weight: str = "normal") -> str:
    return f'<text x="{x:g}" y="{y:g}" font-size="{size}" font-weight="{weight}">{text}</text>'


if __name__ == "__main__":
    (Path(__file__).parents[1] / "docs/images/worth_it.svg").write_text(chart())

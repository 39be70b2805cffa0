"""Writes the README's tables, its quoted output and its two pictures from the stored runs."""

from __future__ import annotations

import importlib
import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

__all__ = ["picture", "readme_page"]

HOUSE = Path(__file__).parents[1]
sys.path[:0] = [str(HOUSE / "benchmarks"), str(HOUSE / "tools")]
terminals = importlib.import_module("terminals")
sharing = importlib.import_module("sharing.tables")
real_models = importlib.import_module("finetuning.real_models")

BLOCK = re.compile(r"(?s)(?<=<!-- written by tools/readme.py -->\n).*?(?=<!-- end -->)")
OURS, OTHERS = "#1f6fc5", "#b4b9c0"
WIDTH, HEIGHT, TOP, BOTTOM = 900, 350, 62, 320
COLUMNS = 88
"""A longer line of a code block scrolls sideways on GitHub."""
SCALE = 105
"""Pixels of a bar as long as one machine's."""


class Bar(NamedTuple):
    """Without a speed-up it is a heading."""

    label: str
    speed_up: float | None = None
    colour: str = OURS


def readme_page() -> str:
    """The whole text of README.md."""
    blocks = iter([sharing.readme_table(), _choice_of_auto(), _table_of_run()])
    return BLOCK.sub(lambda _: f"\n{next(blocks)}\n\n", (HOUSE / "README.md").read_text("utf-8"))


def _choice_of_auto() -> str:
    lines = terminals.stored_run("thinwire run --hosts 2 examples/plain_ddp.py")["lines"]
    choice = next(line for line in lines if line.startswith("thinwire: auto chose"))
    return f"```text\n{textwrap.fill(choice, COLUMNS)}\n```"


def _table_of_run() -> str:
    contests = real_models.stored_contests()
    with_ddp = [x for x in contests if "ddp" in x.ways]
    over_ddp = [fmean(x.speed_ups("auto", over="ddp")) for x in with_ddp]
    over_one = [fmean(x.at_equal_loss("auto")) for x in contests]
    return (
        f"`thinwire run` was {min(over_ddp):.0f} to {max(over_ddp):.0f} times as fast as DDP "
        f"for the same samples. It reached its loss **{min(over_one):.1f} to {max(over_one):.1f}** "
        f"times as fast as one host.\n\n{real_models.overview(contests)}"
    )


def picture() -> str:
    """The whole SVG, on white so that it can be read on a dark page."""
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" '
        'font-family="Helvetica, Arial, sans-serif" font-size="13" fill="#1c1c1c">',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        *_panel(20, "thinwire share", "Public scripts on two CPU cores", list(_sharing_bars())),
        *_panel(480, "thinwire run", "Two hosts, a slow link, equal loss", list(_running_bars())),
    ]
    return "\n".join([*parts, "</svg>\n"])


def _sharing_bars() -> Iterator[Bar]:
    long, short = sharing.TABLES["long"], sharing.TABLES["short"].medians()
    yield Bar("Long runs that suit it")
    for (name, _), speed_up in zip(long.measured(), long.medians(), strict=True):
        yield Bar(name.partition(" (")[0], speed_up)
    yield Bar("Runs of a minute")
    yield Bar(f"median of {len(short)} scripts", median(short))


def _running_bars() -> Iterator[Bar]:
    for contest in real_models.stored_contests():
        yield Bar(contest.title)
        for way, label in (("ddp", "DDP"), ("torchft", "torchft"), ("auto", "thinwire run")):
            if way in contest.ways:
                speed_up = fmean(contest.at_equal_loss(way))
                yield Bar(label, speed_up, OURS if way == "auto" else OTHERS)


def _panel(left: int, command: str, setting: str, bars: list[Bar]) -> Iterator[str]:
    yield f'<text x="{left}" y="26" font-size="17" font-weight="bold">{command}</text>'
    yield f'<text x="{left}" y="45" fill="#555">{setting}: speed-up over one alone</text>'
    zero, pitch = left + 170, (BOTTOM - TOP) / len(bars)
    line = f'x1="{zero + SCALE}" x2="{zero + SCALE}" y1="{TOP + pitch:.0f}" y2="{BOTTOM + 4}"'
    yield f'<line {line} stroke="#555" stroke-dasharray="3 3"/>'
    yield f'<text x="{zero + SCALE}" y="{BOTTOM + 19}" text-anchor="middle">one alone</text>'
    for row, bar in enumerate(bars):
        y = round(TOP + (row + 0.75) * pitch)
        if bar.speed_up is None:
            yield f'<text x="{left}" y="{y}" font-weight="bold">{bar.label}</text>'
            continue
        length = round(SCALE * bar.speed_up)
        yield f'<text x="{zero - 8}" y="{y}" text-anchor="end">{bar.label}</text>'
        yield f'<rect x="{zero}" y="{y - 11}" width="{length}" height="13" fill="{bar.colour}"/>'
        # Beyond the line, which would cross a figure beside a short bar.
        yield f'<text x="{zero + max(length, SCALE) + 6}" y="{y}">{bar.speed_up:.2f}×</text>'


if __name__ == "__main__":
    (HOUSE / "README.md").write_text(readme_page(), "utf-8")
    (HOUSE / "docs/images/overview.svg").write_text(picture(), "utf-8")
    (HOUSE / "docs/images/terminals.svg").write_text(terminals.picture(), "utf-8")

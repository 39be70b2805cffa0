"""Draws both terminals of a stored run, as images/terminals.svg. tools/readme.py writes that file.

Every line is one that the run has printed. Three dots stand for whatever is left out.
"""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator, Sequence
from html import escape
from pathlib import Path
from typing import Any

__all__ = ["picture", "stored_runs"]

RESULTS = Path(__file__).parents[1] / "benchmarks/results/readme_commands.jsonl"
COMMAND = "thinwire run --hosts 2 examples/transformer_ddp.py"
FIRST_HOST = (
    r"waiting for 1 more machine.*",
    r" +thinwire join .*",
    r".* has connected",
    r"thinwire: auto chose .*",
    r"trained for .*",
    r"thinwire: 2 hosts trained .*?speed-up .*?\.(?= |$)",
)
JOINER = (
    r".* sends 1 file.*",
    r"starting .*",
    r"thinwire: step \d+ of .*",
    r"this machine has done its part.*",
    r"the run has ended well.*",
)
"""What is shown of each terminal. A pattern stands for the last line that it matches."""

LEFT_OUT = "..."
WIDTH = 900
GAP = 12
PADDING = 12
TITLE_HEIGHT = 28
ROW_HEIGHT = 17
COLUMNS = 57
"""So many characters of 12 pixels' height fit into a terminal, in the usual monospaced fonts."""


def stored_runs(command: str) -> list[dict[str, Any]]:
    """What benchmarks/published/readme_commands.py has stored for a command."""
    rows = [json.loads(line) for line in RESULTS.read_text("utf-8").splitlines()]
    return [row["result"] for row in rows if row["settings"]["command"] == command]


def excerpt(lines: Sequence[str], patterns: Sequence[str]) -> list[str]:
    """The matching lines in their printed order, each cut where its match ends."""
    shown = {}
    for pattern in patterns:
        matches = [(row, m[0]) for row, line in enumerate(lines) if (m := re.match(pattern, line))]
        if not matches:
            raise SystemExit(f"the stored run of `{COMMAND}` has no line like {pattern!r}")
        row, text = matches[-1]
        shown[row] = text if text == lines[row] else f"{text} {LEFT_OUT}"
    kept: list[str] = []
    for row in range(max(shown) + 1):
        if row in shown:
            kept.append(shown[row])
        elif kept[-1:] != [LEFT_OUT]:
            kept.append(LEFT_OUT)
    return kept


def picture() -> str:
    """The whole SVG."""
    run = stored_runs(COMMAND)[-1]
    first = _rows(COMMAND, excerpt(run["lines"], FIRST_HOST))
    joiner = _rows(run["joiner_command"], excerpt(run["joiner_lines"], JOINER))
    height = TITLE_HEIGHT + ROW_HEIGHT * max(len(first), len(joiner)) + PADDING
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-size="12" '
        "font-family=\"Menlo, Consolas, 'DejaVu Sans Mono', monospace\">",
        *_terminal(0, height, "host0 has the script and the data", first),
        *_terminal((WIDTH + GAP) // 2, height, "host1 joins", joiner),
    ]
    return "\n".join([*parts, "</svg>\n"])


def _rows(command: str, lines: Sequence[str]) -> list[tuple[str, str]]:
    """The text and the colour of each row."""
    rows = [(f"$ {command}", "#7ee787")]
    for line in lines:
        colour = "#e6edf3"
        if line == LEFT_OUT:
            colour = "#8b949e"
        elif "thinwire join" in line:
            colour = "#7ee787"
        rows += [(text, colour) for text in textwrap.wrap(line, COLUMNS)]
    return rows


def _terminal(left: int, height: int, title: str, rows: Sequence[tuple[str, str]]) -> Iterator[str]:
    width = (WIDTH - GAP) // 2
    yield f'<rect x="{left}" width="{width}" height="{height}" rx="6" fill="#161b22"/>'
    yield f'<rect x="{left}" width="{width}" height="{TITLE_HEIGHT - 2}" rx="6" fill="#30363d"/>'
    middle = left + width // 2
    yield f'<text x="{middle}" y="17" text-anchor="middle" fill="#e6edf3">{title}</text>'
    for number, (text, colour) in enumerate(rows, start=1):
        place = f'x="{left + PADDING}" y="{TITLE_HEIGHT + ROW_HEIGHT * number}"'
        yield f'<text {place} fill="{colour}" xml:space="preserve">{escape(text, False)}</text>'

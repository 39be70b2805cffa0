"""What `doctor` and `probe` share in their output."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
from rich.console import Console
from rich.text import Text

from thinwire._base.outputs import write_output
from thinwire.report.table import Table

_MAX_PAIRS = 28


def print_line(console: Console, text: str | Text, style: str = "") -> None:
    """Print text without markup. It is wrapped only on a terminal."""
    console.print(Text.assemble(text, style=style), soft_wrap=not console.is_terminal)


def print_rows(console: Console, rows: Sequence[dict[str, str]], line: str) -> None:
    """Print a table on a terminal. A pipe gets the format string `line` for each row."""
    if not console.is_terminal:
        for row in rows:
            print_line(console, line.format_map(row))
    elif rows:
        console.print(Table(*rows[0], rows=[[*row.values()] for row in rows], left=len(rows[0])))
        console.print()


def print_pairs(console: Console, pairs: Sequence[tuple[float, dict[str, str]]], line: str) -> None:
    """As `print_rows`, for (rate, row) of each pair. Of many, only the slowest are shown."""
    hidden = len(pairs) - _MAX_PAIRS
    shown = sorted(pairs, key=lambda pair: pair[0])[:_MAX_PAIRS] if hidden > 0 else pairs
    print_rows(console, [row for _, row in shown], line)
    if hidden > 0:
        print_line(console, f"{hidden} faster pairs are not shown; --json has them", "dim")


def or_none(formatter: Callable[[float], str], value: float) -> str:
    """A measured value as text; 0 means that it is missing."""
    return formatter(value) if value else "none"


def save_json(result: msgspec.Struct, path: Path, **more: object) -> None:
    """Write the file of `doctor --json`."""
    write_output("--json", path, "doctor", json_text(result, **more))


def json_text(result: msgspec.Struct, **more: object) -> str:
    """A result with further keys, as indented JSON."""
    data = msgspec.json.encode(msgspec.to_builtins(result, str_keys=True) | more)
    return msgspec.json.format(data, indent=2).decode() + "\n"

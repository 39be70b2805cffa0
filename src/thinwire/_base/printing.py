"""Where tables and reports are printed, whatever the terminal is like."""

from __future__ import annotations

import os

from rich.console import Console

from thinwire._base.observing import LastingStream

NARROW = 40
"""The least width of output whose tables wrap their columns, or name those they leave out."""

_PIPE_WIDTH = 200


def page(min_width: int = 80) -> Console:
    """Standard output. A pipe or file gets every column, unless COLUMNS says otherwise.

    Args:
        min_width: a narrower terminal wraps the lines itself, so that no digit is cut.
    """
    console = Console()
    bounded = console.is_terminal or "COLUMNS" in os.environ
    console.width = max(console.width, min_width) if bounded else _PIPE_WIDTH
    return console


def progress() -> Console:
    """The error stream, for plain sentences on what is going on."""
    terminal = LastingStream().isatty()  # Jupyter sets FORCE_COLOR, but cannot redraw lines
    return Console(
        stderr=True,
        markup=False,
        emoji=False,
        highlight=False,
        soft_wrap=not terminal,
        force_terminal=terminal,
        force_jupyter=False,
    )

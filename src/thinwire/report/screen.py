"""Where a view is shown: redrawn in place on a terminal, as plain lines on a pipe."""

from __future__ import annotations

from collections.abc import Callable

from rich.console import Console, RenderableType
from rich.live import Live

from thinwire.report.table import plain


def redrawn(console: Console, render: Callable[[], RenderableType]) -> Live | None:
    """Begin to show what `render` gives, four times a second; None where nothing is redrawn.

    Whoever called stops it; then nothing of it is left on the screen.
    """
    if not console.is_terminal or console.is_dumb_terminal:
        return None
    live = Live(console=console, get_renderable=render, refresh_per_second=4, transient=True)
    live.start()
    return live


class Screen:
    """A console (None: the error stream), and when a plain line is due on it."""

    def __init__(self, console: Console | None, interval: float, clock: Callable[[], float]):
        self.console = console if console is not None else Console(stderr=True)
        self.live: Live | None = None
        self._interval, self._clock, self._told = interval, clock, clock()

    def start(self, render: Callable[[], RenderableType]) -> None:
        """Begin to redraw, if this is a terminal."""
        self._told = self._clock()
        self.live = redrawn(self.console, render)

    def stop(self) -> None:
        """Take the view off the terminal."""
        if self.live is not None:
            self.live.stop()
            self.live = None

    @property
    def due(self) -> bool:
        """Whether nothing is redrawn, and the last line is `interval` seconds old."""
        return self.live is None and self._clock() - self._told >= self._interval

    def print(self, text: str) -> None:
        """Print a plain line."""
        self._told = self._clock()
        self.console.print(plain(text, self.console), highlight=False, markup=False, soft_wrap=True)

"""How far a reproduction is: redrawn on a terminal, and as plain lines in a pipe."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.text import Text

from thinwire.api.reproduce.line import Line, watchers
from thinwire.report.screen import Screen

_INTERVAL = 10.0
"""Seconds between the lines in a pipe."""


@contextmanager
def showing_progress(title: str, console: Console) -> Iterator[None]:
    """Show the time, and the figures that a reproduction has found meanwhile."""
    began = time.monotonic()
    sections: dict[tuple[str, str], str] = {}
    screen = Screen(console, _INTERVAL, time.monotonic)
    ended = threading.Event()

    def note(line: Line) -> None:
        sections[line.section, line.name] = line.section

    def text() -> str:
        found = list(sections.values())
        figures = (
            f", {len(found)} figure{'s' * (len(found) > 1)}, last: {found[-1]}" if found else ""
        )
        return f"{title}: {time.monotonic() - began:.0f} s{figures}"

    def tell() -> None:
        # One figure can take a minute, so the lines go by the clock.
        while not ended.wait(_INTERVAL):
            screen.print(text())

    thread = threading.Thread(target=tell, name="thinwire-progress", daemon=True)
    screen.start(lambda: Text(text()))
    if screen.live is None:
        screen.print(title)
        thread.start()
    watchers.append(note)
    try:
        yield
    finally:
        watchers.remove(note)
        ended.set()
        if thread.is_alive():
            thread.join()
        screen.stop()

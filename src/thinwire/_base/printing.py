"""Where tables and reports are printed, whatever the terminal is like."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from thinwire._base.observing import LastingStream, wrapped

if TYPE_CHECKING:  # `share` prints only lines, and starts sooner without rich
    from rich.console import Console, ConsoleOptions, ConsoleRenderable, RenderResult

NARROW = 40
"""The least width of output whose tables wrap their columns, or name those they leave out."""

_PIPE_WIDTH = 200

# Control codes, marks that reverse the order of a line, and the bytes of undecodable file names.
_UNPRINTABLE = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")

_relays: list[Callable[[str], bool]] = []


def printable(text: str, *, lines: bool = True, mark: str = "?") -> str:
    r"""The text with a mark for each character that a terminal would obey instead of showing.

    Args:
        text: anything that may quote a user's file or another machine.
        lines: False also replaces line breaks and tabs, so that a name can't begin a new line.
        mark: what stands in for such a character.

    >>> printable("a\x1b[2J\nb"), printable("a\x1b[2J\nb", lines=False)
    ('a?[2J\nb', 'a?[2J?b')
    """
    text = _UNPRINTABLE.sub(mark, text)
    return text if lines else re.sub(r"[\n\t\u2028\u2029]", mark, text)


def say(text: str) -> None:
    """Print lines to the error stream. They may quote another machine, or a file's name."""
    if not any(relay(text) for relay in _relays):
        LastingStream().write(f"{wrapped(printable(text))}\n")


def relay_lines(relay: Callable[[str], bool]) -> None:
    """From now on, `say` gives its lines to `relay`, and prints those for which that is False."""
    _relays.append(relay)


@dataclass(frozen=True)
class _Printable:
    inner: ConsoleRenderable

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        from rich.segment import Segment

        for text, style, control in console.render(self.inner, options):
            yield Segment(text if control else printable(text), style, control)


class _OnlyText:
    """A `RenderHook` of rich."""

    def process_renderables(self, renderables: list[ConsoleRenderable]) -> list[ConsoleRenderable]:
        return [_Printable(each) for each in renderables]


def guarded(console: Console) -> Console:
    """The console, which from now on passes all that it prints through `printable`."""
    hook: Any = _OnlyText()
    console.push_render_hook(hook)
    return console


def page(min_width: int = 80) -> Console:
    """Standard output. A pipe or file gets every column, unless COLUMNS says otherwise.

    Args:
        min_width: a narrower terminal wraps the lines itself, so that no digit is cut.
    """
    from rich.console import Console

    console = guarded(Console())
    bounded = console.is_terminal or "COLUMNS" in os.environ
    console.width = max(console.width, min_width) if bounded else _PIPE_WIDTH
    return console


def progress() -> Console:
    """The error stream, for plain sentences on what is going on."""
    from rich.console import Console

    terminal = LastingStream().isatty()  # Jupyter sets FORCE_COLOR, but cannot redraw lines
    console = Console(
        stderr=True,
        markup=False,
        emoji=False,
        highlight=False,
        soft_wrap=not terminal,
        force_terminal=terminal,
        force_jupyter=False,
    )
    return guarded(console)

"""A joiner's terminal during the training: the run's state, in place of the script's bars."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from thinwire._base import log
from thinwire._base.importing import when_imported
from thinwire._base.live_line import filled_row
from thinwire._base.observing import LastingStream
from thinwire._base.patching import patch
from thinwire.share import _time

if TYPE_CHECKING:  # the script has yet to import torch
    from thinwire.share._transport.messages import Status

_FIRST_PAUSE = 2.0
_LONGEST_PAUSE = 60.0
"""Seconds between two lines of the state where the output is no terminal."""


class Bars:
    """The script's progress bars. They would stay at 0 for good, since it never takes a step."""

    def __init__(self) -> None:
        self._displays: list[Any] = []

    def watch(self, hooks: contextlib.ExitStack) -> None:
        """Note Rich's displays until `hooks` is closed. tqdm lists its bars by itself."""

        def note(plain: Callable[..., None], display: Any, *args: Any, **kwargs: Any) -> None:
            self._displays[:] = [*(x for x in self._displays if x.is_started), display]
            plain(display, *args, **kwargs)

        def watch(_: object) -> None:
            hooks.enter_context(patch("rich.live.Live.start", note))

        when_imported("rich.live", watch)

    def erase(self) -> None:
        """End those of tqdm and of Rich. The state overwrites the line of any other."""
        for bar in list(getattr(getattr(sys.modules.get("tqdm"), "tqdm", None), "_instances", ())):
            with log.tolerating("ending a progress bar"):
                bar.leave = False
                bar.close()
        for display in reversed(self._displays):
            with log.tolerating("ending a progress bar"):
                display.transient = True
                display.stop()


class Terminal:
    """Keeps the state in the last line. A log gets it as a line now and then.

    Args:
        say: Prints a line.
        printing: Gives a context for all that this prints.
    """

    def __init__(
        self,
        say: Callable[[str], None],
        printing: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ):
        self._say = say
        self._printing = printing
        self._stream = LastingStream()
        self._is_drawn = False
        self._had_part = False
        self._pause = _FIRST_PAUSE
        self._logged_at = _time.now()

    def say(self, text: str) -> None:
        """Print a line in place of the state, which comes back with the next `show`."""
        with self._printing():
            self.close()
            self._say(f"thinwire: {text}")

    def show(self, status: Status) -> None:
        """Replace the state."""
        part = f"computes {100 * status.part:.0f} %" if status.part else "has no work now"
        pause = self._pause if status.part else _LONGEST_PAUSE
        if self._stream.isatty():
            with self._printing():
                self._draw(f"this PC {part} | {status.text}")
        elif bool(status.part) != self._had_part or _time.now() > self._logged_at + pause:
            self._had_part = bool(status.part)
            self._logged_at = _time.now()
            self._pause = min(2 * self._pause, _LONGEST_PAUSE)
            self.say(f"{status.name} {part} | {status.text}")

    def close(self) -> None:
        """Leave an empty line for what others print."""
        if self._is_drawn:
            self._draw("")
            self._stream.write("\r")
            self._is_drawn = False

    def _draw(self, text: str) -> None:
        self._stream.write(filled_row(text))
        self._is_drawn = True

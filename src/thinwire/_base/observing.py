"""What only observes a training never ends it: records, progress, counters, reports.

    chart = Observer("TensorBoard")
    chart(writer.add_scalar, "loss", 0.3, step)

A full disk, a terminal that has gone away or a counter that can't be read is told once, and the
training goes on.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import textwrap
from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

from thinwire._base import log
from thinwire._base.system.terminals import columns_of

VERBOSE = "THINWIRE_VERBOSE"
"""`--verbose` sets this variable, which the ranks and their children inherit."""

_INSEPARABLE = re.compile(r"(?<=\d) (?=%|(?:[µm]?s|min|h|[kMG]?(?:B|bit/s))\b)|(?<=--method) ")
"""The space between a number and its unit, or before a method's name."""

_COMMAND = re.compile(r"`[^`]+`|\b(?:thinwire [a-z]+|pip install|python -m) .*?(?=[.,;] |$)")
"""What a user may paste from a sentence. A shell would run it only up to a line break."""

P = ParamSpec("P")
T = TypeVar("T")


def tell(text: str) -> None:
    """Print a line on the error stream, or nothing where there is none any more."""
    log.said(text)
    LastingStream().write(wrapped(f"thinwire: {text}") + "\n")


def wrapped(text: str) -> str:
    """The text in rows that break between words, if the error stream is a terminal. An indented
    line stays whole, since it is a command to be pasted, or a row of a table."""
    width = columns_of(sys.stderr)
    rows = []
    for line in text.split("\n"):
        if not width or len(line) <= width or line[0].isspace():
            rows.append(line)
            continue
        joined = _COMMAND.sub(lambda command: command[0].replace(" ", "\0"), line)
        joined = _INSEPARABLE.sub("\0", joined)
        parts = textwrap.wrap(joined, width, break_long_words=False, break_on_hyphens=False)
        rows += [part.replace("\0", " ") for part in parts]
    return "\n".join(rows)


def explain(text: str) -> None:
    """As `tell`, for what a user doesn't need to see. The line goes to the log, and is printed
    only with `--verbose`."""
    if is_verbose():
        tell(text)
    else:
        log.said(text)


def is_verbose() -> bool:
    """Whether this host's command has `--verbose`."""
    return os.environ.get(VERBOSE, "0") not in ("", "0")


class Observer:
    """Makes calls whose first failure is told and ends them, not the training.

    Args:
        what: that observes, for the message.

    Attributes:
        failed: whether one has; later calls do nothing.

    >>> chart = Observer("the chart")
    >>> chart(round, 2.6)
    3
    """

    def __init__(self, what: str):
        self._what = what
        self.failed = False

    def __call__(self, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T | None:
        """What the call returns; None where it, or one before it, has failed."""
        if self.failed:
            return None
        try:
            return call(*args, **kwargs)
        except Exception as error:
            self.failed = True
            log.survived(self._what, error)
            reason = str(error) or type(error).__name__
            tell(f"{self._what} failed, but training continues: {reason}")
            return None


class LastingStream:
    """A text stream whose writing never fails: what can't be written is dropped. Libraries that
    draw would end the program where the reader of a pipe has gone.

    Args:
        stream: None: the error stream, whichever it is at that time.
    """

    def __init__(self, stream: Any = None):
        self._stream = stream

    @property
    def _current(self) -> Any:
        return self._stream or sys.stderr

    def write(self, text: str) -> int:
        """Write at once. A progress bar of tqdm's that is shown there makes room."""
        bars = getattr(sys.modules.get("tqdm"), "tqdm", None)  # another thread may be importing it
        with contextlib.suppress(Exception):
            stream = self._current
            with bars.external_write_mode(file=stream) if bars else contextlib.nullcontext():
                _write(stream, text)
        return len(text)

    def flush(self) -> None:
        """Nothing is held back."""

    def isatty(self) -> bool:
        """Whether it is a terminal."""
        with contextlib.suppress(Exception):
            return self._current.isatty()
        return False

    @property
    def encoding(self) -> str:
        """Of the stream."""
        return getattr(self._current, "encoding", None) or "ascii"


def _write(stream: Any, text: str) -> None:
    stream.flush()
    if not any(stream is own for own in (sys.__stderr__, sys.__stdout__)):
        stream.write(text)
        stream.flush()
        return
    # Past the buffer: what is left there when a write fails makes Python end with exit code 120.
    data = memoryview(text.encode(stream.encoding, "backslashreplace"))
    raw = getattr(stream.buffer, "raw", stream.buffer)  # `os.write` garbles Windows' console
    while data:
        if (written := raw.write(data)) is None:
            raise BlockingIOError
        data = data[written:]


def one_line(error: BaseException) -> str:
    """An error's class and text, on one line."""
    return f"{type(error).__name__}: {error}".replace("\n", " ")

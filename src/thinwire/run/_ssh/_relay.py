"""Shows the output of several hosts in one terminal or log, each line with its host's name."""

from __future__ import annotations

import codecs
import os
import re
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import IO, NamedTuple, TextIO

BAR_EVERY = 30.0
"""Seconds between two states of a progress bar in a log, which can't redraw a line."""

_UP = "\x1b[A"
_BREAKS = re.compile(f"(\r|\n|{re.escape(_UP)})")

_RANK = re.compile(r"\[rank\d+\]: ?")
"""What torch puts before each line of a rank's traceback."""

_TRACEBACK = "Traceback (most recent call last):"
_CHAINING = ("During handling of the above exception", "The above exception was the direct cause")
_CONSEQUENCES = re.compile(
    r"[\w.]*\.(PeerDiedError|DistNetworkError|SignalException|ChildFailedError)\b"
    r"|(RuntimeError|torch[\w.]*): .*(Connection (closed|reset) by peer|remote process exited)"
)
"""Errors that only report the end of another process, so that their frames say nothing."""


class Text(NamedTuple):
    """A whole line, or the present state of a line that is being redrawn."""

    text: str
    redrawn: bool = False


def read_lines(file: IO[bytes]) -> Iterator[Text]:
    """What a terminal would show of a stream, as it comes."""
    decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
    line, cut_off, at_start, redrawn = "", "", False, False
    while data := os.read(file.fileno(), 1 << 16):
        text = cut_off + decoder.decode(data)
        cut_off = next((start for start in (_UP[:1], _UP[:2]) if text.endswith(start)), "")
        for piece in filter(None, _BREAKS.split(text.removesuffix(cut_off))):
            if piece == "\r":
                at_start = redrawn = True
            elif piece in ("\n", _UP):  # tqdm goes up after it has redrawn an inner bar
                if line.strip():
                    yield Text(line, redrawn=piece == _UP)
                line, at_start, redrawn = "", False, False
            else:
                line, at_start = piece if at_start else line + piece, False
        if redrawn and line.strip():
            yield Text(line, redrawn=True)
    if line.strip():
        yield Text(line)


def shorten_tracebacks(lines: Iterable[Text]) -> Iterator[Text]:
    """Leave out the frames of errors that only say that another process has ended.

    >>> frames = [Text(_TRACEBACK), Text("  File ...")]
    >>> ends = "thinwire.errors.PeerDiedError: rank 1 died", "KeyError: 3"
    >>> [len(list(shorten_tracebacks([*frames, Text(end)]))) for end in ends]
    [1, 3]
    """
    held: dict[str, list[Text]] = {}
    shortened: set[str] = set()
    for line in lines:
        rank = match[0].strip() if (match := _RANK.match(line.text)) else ""
        text = line.text[match.end() if match else 0 :]
        if line.redrawn:
            yield line
        elif rank in held and (not text or text[0] == " "):
            held[rank].append(line)
        elif text == _TRACEBACK:
            yield from held.pop(rank, ())
            held[rank] = [line]
        elif rank in held and _CONSEQUENCES.match(text):
            del held[rank]
            shortened.add(rank)
            yield line
        elif rank not in shortened or (text and not text.startswith(_CHAINING)):
            shortened.discard(rank)
            yield from (*held.pop(rank, ()), line)
    for frames in held.values():
        yield from frames


class Printer:
    """Prints for many threads. A terminal keeps each host's progress bar below the other lines.

    Attributes:
        broken: whether nobody reads the output any longer.
    """

    def __init__(self, names: Sequence[str], out: TextIO, err: TextIO):
        self._width = max(map(len, names)) + 2
        self._out, self._err, self._terminal = out, err, err.isatty()
        self._lock = threading.Lock()
        self._bars: dict[str, str] = {}
        self._bar_logged: dict[str, float] = {}
        self._rows_drawn = 0
        self.broken = False

    def line(self, name: str, line: Text, error: bool) -> None:
        """Show what a host has written to its output or its error stream."""
        file, text = self._err if error else self._out, f"{f'[{name}]':<{self._width}} {line.text}"
        now = time.monotonic()
        with self._lock:
            if not line.redrawn:
                self._bars.pop(name, None)
                self._write(file, text)
            elif self._terminal:
                self._bars[name] = text
                self._write(file, None)
            elif now - self._bar_logged.setdefault(name, now) >= BAR_EVERY:
                self._bar_logged[name] = now
                self._write(file, text)

    def say(self, text: str) -> None:
        """Show a line of the launcher itself."""
        with self._lock:
            self._write(self._err, f"launch: {text}")

    def _write(self, file: TextIO, text: str | None) -> None:
        try:
            if self._rows_drawn:
                print(f"\r\x1b[{self._rows_drawn}A\x1b[J", end="", file=self._err, flush=True)
            if text is not None:
                print(text, file=file, flush=True)
            for bar in self._bars.values():  # without wrapping, so that each takes one row
                print(f"\x1b[?7l{bar}\x1b[?7h", file=self._err, flush=True)
            self._rows_drawn = len(self._bars)
        except (BrokenPipeError, ValueError):
            self.broken = True

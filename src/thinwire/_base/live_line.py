"""A line that is redrawn in place, on a terminal that a script and other processes print to.

A launcher and its ranks call `watch_terminal`. From then on, each of their writes first erases the
line, and notes where it leaves the cursor. They share these notes through a small mapped file. The
line takes the cursor's row if that is empty. If the script has begun a line there, as a progress
bar does, it takes the row below, and the cursor goes back.

Writes that can't be watched, as those of C libraries, are safe too: the line fills its row, so they
begin on the next one.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import re
import stat
import sys
import unicodedata
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from thinwire._base.patching import patch
from thinwire._base.printing import printable
from thinwire._base.system.terminals import IS_VT100, columns_of

# The bytes of the notes.
_IS_DRAWN = 0
_IS_IN_ROW = 1  # whether the last write has ended inside a line
_ROWS_BELOW = 2  # the rows below the cursor that hold text, as those of nested bars do
_SIZE = 3

_MOVES = re.compile(rb"\n|\x1b\[(\d{0,3})[AF]")
"""What moves the cursor down a row, or up by some."""

_LINE_OR_BAR = re.compile(rb"\n\Z|[\r\x1b]")

_PART = 4096
"""A write of so many bytes may be a part of a longer one, and end inside a character."""


def filled_row(text: str) -> str:
    """What replaces the cursor's row by the text, which is cut to the terminal's width."""
    columns = columns_of(sys.stderr)
    room = (columns or 80) - 1
    shown = ""
    for character in printable(text, lines=False):
        width = 2 if unicodedata.east_asian_width(character) in "WF" else 1
        if width > room:
            break
        shown += character
        room -= width
    # Spaces, since Windows' old console knows no escape codes. It begins a new row as soon as the
    # last column is written.
    return f"\r{shown}{' ' * (room + bool(columns and IS_VT100))}"


class _Terminal:
    """This process's view of the terminal.

    Args:
        notes: The bytes that all watching processes share.
        write: Writes to the error stream's file, unwatched.
    """

    def __init__(self, notes: mmap.mmap, write: Callable[[bytes], object]):
        self._notes: mmap.mmap | bytearray = notes
        self._write = write
        self._text = ""
        self._drawing_pid = 0

    def draw(self, text: str) -> bool:
        """See the function of this name."""
        self._text = text
        self._drawing_pid = os.getpid()  # a forked loader's worker would redraw an old text
        if self._rows_down() and not IS_VT100:
            return False
        self._put(filled_row(text))
        self._notes[_IS_DRAWN] = True
        return True

    def end(self) -> None:
        """Erase the line for good."""
        self._text = ""
        self._erase()

    def close(self) -> None:
        """Erase the line, and let go of the file, which Windows couldn't delete otherwise."""
        self.end()
        self._notes = bytearray(_SIZE)  # another thread may be inside a write

    def on_write(self, write: Callable[[Any], int | None], data: Any) -> int | None:
        """Goes around each write to the terminal."""
        chunk = bytes(data)
        if not chunk:
            return write(data)
        self._erase()
        self._follow_cursor(chunk)
        count = write(data)
        # A bar writes more often than the line changes, and would hide it for most of the time.
        # After a prompt, or a word of an unbuffered `print`, the line waits for its next change.
        is_complete = count == len(chunk) < _PART and _LINE_OR_BAR.search(chunk)
        if self._text and is_complete and self._drawing_pid == os.getpid():
            self.draw(self._text)
        return count

    def _erase(self) -> None:
        if self._notes[_IS_DRAWN]:
            self._notes[_IS_DRAWN] = False
            self._put(filled_row("") + "\r")

    def _follow_cursor(self, chunk: bytes) -> None:
        below = self._notes[_ROWS_BELOW]
        for move in _MOVES.finditer(chunk):
            below = max(below - 1, 0) if move[0] == b"\n" else below + int(move[1] or 1)
        self._notes[_ROWS_BELOW] = min(below, 255)
        self._notes[_IS_IN_ROW] = not chunk.endswith(b"\n")

    def _rows_down(self) -> int:
        """The distance from the cursor to the first free row."""
        below = self._notes[_ROWS_BELOW]
        return below + 1 if below or self._notes[_IS_IN_ROW] else 0

    def _put(self, row: str) -> None:
        if rows := self._rows_down():
            # A saved position doesn't scroll with the screen. So scroll first, by going down and
            # up in the same column, and only then save it.
            down = "\x1bD" * rows
            row = f"{down}\x1b[{rows}A\x1b7{down}{row}\x1b8"
        with contextlib.suppress(OSError, ValueError):  # the terminal may be gone
            self._write(row.encode(getattr(sys.__stderr__, "encoding", "ascii"), "replace"))


_terminal: _Terminal | None = None


def watch_terminal(folder: str = "") -> Callable[[], None]:
    """Keep this process's prints and the live line apart. Returns what erases it and undoes that.

    Args:
        folder: Holds the notes that this process shares with others. Without one, it shares none.
    """
    global _terminal
    if _terminal is not None or not _suits_live_line():
        return lambda: None
    try:
        notes = _open_notes(folder)
    except OSError:  # a full disk, whose error others tell
        return lambda: None
    # Below Python's buffers, which also the streams of loggers and bars end in.
    files = [_file_of(x) for x in (sys.__stderr__, sys.__stdout__) if columns_of(x)]
    terminal = _terminal = _Terminal(notes, files[0].write)
    undo = contextlib.ExitStack()
    for file in files:
        undo.callback(patch("io.FileIO.write", terminal.on_write, on=file))
    return partial(_unwatch, terminal, undo)


def is_possible() -> bool:
    """Whether this process watches a terminal."""
    return _terminal is not None


def draw(text: str) -> bool:
    """Replace the live line. Returns False if it can't be drawn, as in a pipe."""
    return _terminal is not None and _terminal.draw(text)


def erase() -> None:
    """End the live line."""
    if _terminal is not None:
        _terminal.end()


def _unwatch(terminal: _Terminal, undo: contextlib.ExitStack) -> None:
    global _terminal
    if _terminal is terminal:
        _terminal = None
        undo.close()
        terminal.close()


def _suits_live_line() -> bool:
    if not columns_of(sys.__stderr__) or os.environ.get("TERM") == "dumb":
        return False
    # With `| tee`, a process that nobody watches prints all of the script's lines.
    with contextlib.suppress(AttributeError, OSError, ValueError):
        return not stat.S_ISFIFO(os.fstat(1).st_mode)
    return True


def _open_notes(folder: str) -> mmap.mmap:
    if not folder:
        return mmap.mmap(-1, _SIZE)
    with Path(folder, "terminal").open("a+b") as file:
        if not file.tell():  # the launcher comes first
            file.write(bytes(_SIZE))
            file.flush()
        return mmap.mmap(file.fileno(), _SIZE)


def _file_of(stream: Any) -> Any:
    return getattr(stream.buffer, "raw", stream.buffer)

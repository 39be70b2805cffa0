"""A question to the user, if one sits at the terminal."""

from __future__ import annotations

import contextlib
import os
import sys


def has_terminal() -> bool:
    """Whether the input is a terminal. A job in the background would be stopped for reading it."""
    if sys.stdin is None or sys.stdin.closed or not sys.stdin.isatty():
        return False
    if sys.platform == "win32":
        return sys.stderr.isatty()  # the input NUL passes for a terminal there
    with contextlib.suppress(OSError):  # the terminal doesn't control this process
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return True


def discard_typed() -> None:
    """Keep what was typed earlier from answering the next question."""
    if sys.platform == "win32":
        import msvcrt

        while msvcrt.kbhit():
            msvcrt.getwch()
    else:
        import termios

        with contextlib.suppress(termios.error):
            termios.tcflush(sys.stdin, termios.TCIFLUSH)


def ask_at_terminal(question: str) -> str:
    """The line that the user types; empty without a terminal. Blocks."""
    if not has_terminal():
        return ""
    print(question, end="", file=sys.stderr, flush=True)
    if not sys.stderr.isatty():  # nobody may be reading that file
        with contextlib.suppress(OSError):
            os.write(sys.stdin.fileno(), question.encode(errors="replace"))
    try:
        return sys.stdin.readline().strip()
    except (OSError, UnicodeError):  # the terminal was closed, or has another encoding
        return ""

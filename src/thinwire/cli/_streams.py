"""Output that no terminal, pipe or encoding can stop."""

from __future__ import annotations

import codecs
import io
import os
import sys

_PLAIN = {
    "…": "...", "·": "-", "×": "x", "µ": "u", "μ": "u", "±": "+/-", "→": "->", "←": "<-",
    "≤": "<=", "≥": ">=", "≈": "~", "−": "-", "–": "-", "—": "-", "•": "*", "✓": "ok", "✗": "x",
    "‘": "'", "’": "'", "“": '"', "”": '"', "▏": "|", "█": "#", "━": "-", "╸": "-", "╺": "-",
}  # fmt: skip
"""What we print beyond ASCII, for a stream that has no such characters."""


def say(text: str) -> None:
    """A line of progress, on the error stream."""
    print(text, file=sys.stderr, flush=True)


def prepare_streams() -> None:
    """Write what a stream's encoding lacks in characters that it has."""
    codecs.register_error("thinwire", _replaced)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="thinwire")


def _replaced(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    text = error.object[error.start : error.end]
    return "".join(_PLAIN.get(letter, "?") for letter in text), error.end


def close_streams() -> None:
    """Once nobody reads any more: what is still to be written goes nowhere, without a word."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            os.dup2(nowhere, stream.fileno())

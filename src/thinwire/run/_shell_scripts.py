"""What to type in place of a shell script, since each rank of `run` is a Python program."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

from thinwire._base.system.commands import starter_of
from thinwire._base.system.shell import command_line

_READ = 1 << 16
"""Bytes of a shell script that are searched for the training's command."""

_STARTS_RANKS = re.compile(
    r"(?<![\w-])(torchrun|accelerate launch|python\S* .*torch\.distributed)\b"
)
_STARTS_PYTHON = re.compile(r"(?<![\w./-])(python[\d.]* (?!-c |-m (pip|venv) )|[\w./-]+\.py\b)")


def refusal(words: Sequence[str], run: str) -> str:
    """The error for a command that is no Python program. `run` begins the user's command."""
    first = words[0]
    if typed := _training_command(command_line(words[1:])):  # as after `uv run` or `nohup`
        before = command_line(words).removesuffix(typed)
        return f"{first} is no Python program. Put thinwire after it: {before}{run} {typed}"
    scripts = (word for word in words[:3] if os.path.isfile(word) and starter_of(word))
    script = next(scripts, None)
    found = _training_command(_text_of(script)) if script else None
    return (
        f"{script or first} is no Python program, and each rank must be one. Put thinwire before "
        "the command that starts the training, in your shell script or in the terminal:\n"
        f"  {run} {found or 'torchrun train.py'}"
    )


def _text_of(script: str) -> str:
    """A shell script's commands, one in each line. A compiled program has none."""
    with open(script, "rb") as file:
        data = file.read(_READ)
    text = "" if b"\0" in data else data.decode(errors="replace")
    text = re.sub(r"(?m)^\s*(#|echo |::|rem ).*$", "", text)
    return re.sub(r"\s*[\\^`]\r?\n\s*", " ", text)


def _training_command(text: str) -> str | None:
    """The last command that starts ranks, or else the last that starts Python."""
    for pattern in (_STARTS_RANKS, _STARTS_PYTHON):
        for line in reversed(text.splitlines()):
            if found := pattern.search(line):
                return line[found.start() :].strip()
    return None

"""What `thinwire share` is given to run, and what a Python below it was started to run."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from thinwire._base.system.commands import starter_of
from thinwire.run.program import PYTHON, Program, is_this_python


def outside_command(words: Sequence[str]) -> list[str] | None:
    """What starts a program that can't run in this process. None for a `Program`."""
    program = Program.of(words)
    target = program.target
    if program.is_module or program.tool or Path(target).suffix.lower() in (".py", ".ipynb"):
        return None
    if is_this_python(target):
        return [sys.executable, *program.arguments]
    if os.path.isfile(target):
        starter = starter_of(target)
        return starter and [*starter, *program.arguments]
    file = shutil.which(target)
    return [file, *program.arguments] if file else None


def python_command(argv: Sequence[str]) -> list[str]:
    """The words of an interpreter's command line from its script, its `-m` or its `-c` on.

    >>> python_command(["python", "-X", "utf8", "-um", "train", "-u"])
    ['-m', 'train', '-u']
    """
    words = list(argv[1:])
    while words and re.match("-.", words[0]):
        word = words.pop(0)
        if option := re.fullmatch(r"-[^-cmWX]*([cmWX])(.*)", word, re.S):
            words[:0] = [option[2]] if option[2] else []
            if option[1] in "cm":
                return [f"-{option[1]}", *words]
        if option or word == "--check-hash-based-pycs":
            del words[:1]
    if words and words[0].endswith("-script.py"):  # a tool that conda has installed on Windows
        executable = words[0].removesuffix("-script.py") + ".exe"
        words[0] = executable if os.path.isfile(executable) else words[0]
    return words


def short_command(words: Sequence[str]) -> list[str]:
    """The command as its user would type it, with a tool's name in place of its path."""
    tool = Program.of(words).tool if words else None
    return [tool.name, *words[1:]] if tool else list(words)


def is_thinwire(argv: Sequence[str]) -> bool:
    """Whether a command line starts thinwire itself, or one of its own processes."""
    is_python = PYTHON.fullmatch(Path(argv[0]).name) is not None
    match python_command(argv) if is_python else list(argv):
        case ["-m", module, *_]:
            return module.partition(".")[0] == "thinwire"
        case ["-c", code, *_]:
            return "from thinwire." in code
        case [file, *_]:
            return Path(file).stem == "thinwire"
    return False

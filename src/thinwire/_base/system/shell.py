"""Commands that are printed for a user to paste, quoted for the shell that started this process."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shlex
from collections.abc import Iterable, Mapping
from typing import Literal

import psutil

from thinwire._base.system import kind

Shell = Literal["posix", "powershell", "pwsh", "cmd"]
"""`powershell` is the one that comes with Windows, and `pwsh` is version 7."""

_PROGRAMS: dict[str, Shell] = {
    "powershell.exe": "powershell",
    "pwsh.exe": "pwsh",
    "cmd.exe": "cmd",
    "bash.exe": "posix",
}
# PowerShell cuts a word such as -a.b in two.
_BARE_ON_WINDOWS = re.compile(r"(?!-\w+[.:])[\w.:/\\=+-]+")


@functools.cache
def users_shell() -> Shell:
    """The nearest shell among this process's ancestors. Without one, Windows has PowerShell."""
    if not kind.WINDOWS:
        return "posix"
    with contextlib.suppress(psutil.Error, OSError):
        for parent in psutil.Process().parents():
            if shell := _PROGRAMS.get(parent.name().lower()):
                return shell
    return "powershell"


def quote(word: str | os.PathLike[str], shell: Shell | None = None) -> str:
    r"""One argument, as it must be typed.

    >>> print(quote(r"C:\My runs", "powershell"), quote(r"C:\My runs", "cmd"))
    'C:\My runs' "C:\My runs"
    """
    word, shell = os.fspath(word), shell or users_shell()
    if shell == "posix":
        return shlex.quote(word)
    if _BARE_ON_WINDOWS.fullmatch(word):
        return word
    if shell == "cmd":
        # A doubled quote keeps cmd inside the quotes. A % outside them names no variable.
        parts = [re.sub(r'(\\*)("|$)', r"\1\1\2\2", part) for part in word.split("%")]
        return "%".join(f'"{part}"' for part in parts)
    if shell == "powershell":  # it hands quotes on unescaped, and drops an empty argument
        word = re.sub(r'(\\*)"', r'\1\1\\"', word) or '""'
    return _powershell_text(word)


def command_line(
    words: Iterable[str | os.PathLike[str]],
    variables: Mapping[str, str] | None = None,
    shell: Shell | None = None,
) -> str:
    """A program with its arguments, after the environment variables that it needs.

    >>> command_line(["thinwire", "join", "a b"], {"RANK": "1"}, "posix")
    "RANK=1 thinwire join 'a b'"
    >>> command_line(["thinwire", "join", "a b"], {"RANK": "1"}, "powershell")
    "$env:RANK='1'; thinwire join 'a b'"
    """
    shell = shell or users_shell()
    line = " ".join(quote(word, shell) for word in words)
    pairs = (variables or {}).items()
    if shell == "posix":
        return "".join(f"{name}={shlex.quote(value)} " for name, value in pairs) + line
    if shell == "cmd":
        return "".join(f'set "{name}={value}" && ' for name, value in pairs) + line
    call = "& " if line.startswith("'") else ""  # else PowerShell prints the program's name
    settings = "".join(f"$env:{name}={_powershell_text(value)}; " for name, value in pairs)
    return settings + call + line


def split_words(text: str) -> list[str]:
    """The arguments in a text. On Windows a backslash belongs to a path, and escapes nothing."""
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace_split, lexer.commenters = True, ""
    if kind.WINDOWS:
        lexer.escape = ""
    return list(lexer)


def _powershell_text(text: str) -> str:
    return "'" + re.sub("(['‘’‚‛])", r"\1\1", text) + "'"

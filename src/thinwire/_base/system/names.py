"""File names and texts, as hosts of unlike systems exchange and compare them."""

from __future__ import annotations

import os
import re
import unicodedata
from collections.abc import Iterable
from pathlib import Path

from thinwire._base.system import kind

_FORBIDDEN = re.compile(r'[<>:"\\|?*\x00-\x1f\ud800-\udfff]')
_DEVICE = re.compile(r"(con|prn|aux|nul|conin\$|conout\$|(com|lpt)[1-9¹²³]) *(\..*)?", re.I | re.S)
_LONGEST = 255

_EXTENDED = "\\\\?\\"
_LONGEST_PATH = 247
"""Windows takes 259 characters for a file's path, and these for a folder's."""


def unstorable(paths: Iterable[str]) -> dict[str, str]:
    """The paths that Windows can't store, each with the reason. Every system gives the same answer.

    Args:
        paths: relative paths of files, with "/" between their parts.

    >>> unstorable(["data/aux.txt", "Data/b.txt", "train.py"])
    {'data/aux.txt': "'aux.txt' is the name of a device", 'Data/b.txt': "'Data' is the same name as 'data'"}
    """  # noqa: E501
    problems: dict[str, str] = {}
    spellings: dict[str, str] = {}
    for path in paths:
        parts = path.split("/")
        for depth, part in enumerate(parts, start=1):
            start = "/".join(parts[:depth])
            first = spellings.setdefault(comparable_path(start), start)
            twin = f"{start!r} is the same name as {first!r}" if first != start else ""
            if problem := _problem(part) or twin:
                problems[path] = problem
                break
    return problems


def unstorable_here(paths: Iterable[str]) -> dict[str, str]:
    """`unstorable` on Windows, and empty on other systems."""
    return unstorable(paths) if kind.WINDOWS else {}


def stored_as(path: str) -> str:
    """The same for all paths that name one file on this system."""
    return comparable_path(path) if kind.WINDOWS or kind.MACOS else path


def _problem(name: str) -> str:
    if forbidden := _FORBIDDEN.search(name):
        return f"a name can't have {forbidden[0]!r} in it"
    if not name or name.endswith((".", " ")):
        return f"{name!r} is empty, or ends with a dot or a space"
    if _DEVICE.fullmatch(name):
        return f"{name!r} is the name of a device"
    if len(name.encode("utf-16-le")) > 2 * _LONGEST:
        return f"a name can't be longer than {_LONGEST} characters"
    return ""


def extended_path(path: str) -> str:
    """An absolute, normalized path in the form for which Windows has no limit of length."""
    if not kind.WINDOWS or path.startswith((_EXTENDED, "\\\\.\\")):
        return path
    is_on_server = path.startswith("\\\\")
    return f"{_EXTENDED}UNC{path[1:]}" if is_on_server else _EXTENDED + path


def openable_path(path: str) -> str:
    """`extended_path` only where the length needs it, since some libraries refuse that form."""
    return extended_path(path) if len(path) > _LONGEST_PATH else path


def slashed(path: str | os.PathLike[str]) -> str:
    """A path of this system with "/" between its parts, which Windows takes too."""
    return os.fspath(path).replace(os.sep, "/")


def comparable_path(path: str) -> str:
    r"""A path without what systems spell differently: separators, letter case and accents' form.

    >>> comparable_path(r".\Data\Book.txt") == comparable_path("data/book.txt")
    True
    """
    path = unicodedata.normalize("NFC", path).replace("\\", "/").lower()
    return re.sub(r"^(\./)+", "", path)


def text_size(path: Path) -> int:
    """The bytes of a file, with one for each line ending if it begins as text does."""
    with path.open("rb") as file:
        if b"\0" in (start := file.read(1024)):
            return path.stat().st_size
        data = start + file.read()
    return len(data) - data.count(b"\r\n")

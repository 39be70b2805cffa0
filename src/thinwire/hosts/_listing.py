"""The list of files, as both hosts show it."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire._base.printing import printable
from thinwire.hosts._messages import File
from thinwire.units import format_size

_MAX_LINES = 30


def counted(number: int, noun: str) -> str:
    """A number with its noun.

    >>> counted(1, "file"), counted(1200, "file")
    ('1 file', '1,200 files')
    """
    return f"{number:,} {noun}{'s' * (number != 1)}"


def total(files: Sequence[File]) -> str:
    """How many files, and how large."""
    return f"{counted(len(files), 'file')}, {format_size(sum(file.size for file in files))}"


def listing(files: Sequence[File]) -> list[str]:
    """A line for each file. In a long list the fullest folders get one line each."""
    groups = {file.name: [file] for file in files}
    folders: dict[str, list[File]] = {}
    for file in files:
        parts = file.name.split("/")
        for depth in range(1, len(parts)):
            folders.setdefault("/".join(parts[:depth]) + "/", []).append(file)
    # Of two folders with the same files, the inner one says more.
    for folder in sorted(folders, key=lambda name: (-len(folders[name]), -len(name))):
        if len(groups) <= _MAX_LINES:
            break
        if len(folders[folder]) > 1 and all(file.name in groups for file in folders[folder]):
            for file in folders[folder]:
                del groups[file.name]
            groups[folder] = folders[folder]
    names = {name: printable(name, lines=False) for name in sorted(groups)}
    width = min(60, max(map(len, names.values()), default=0))
    return [
        f"  {shown:<{width}}  "
        + (total(groups[name]) if name.endswith("/") else format_size(groups[name][0].size))
        for name, shown in names.items()
    ]


def some(names: Sequence[str]) -> str:
    """The first few names, and the number of the others."""
    return ", ".join(names[:5]) + (f" and {len(names) - 5:,} more" if len(names) > 5 else "")

"""The list of files, as both hosts show it."""

from __future__ import annotations

import bisect
import posixpath
import textwrap
from collections.abc import Sequence

from thinwire._base.printing import printable
from thinwire._base.system.shell import command_line
from thinwire.hosts._messages import File
from thinwire.units import format_size

_MAX_LINES = 30
_MAX_IN_LINE = 6

_WRAPPER = textwrap.TextWrapper(
    100, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
)


def counted(number: int, noun: str) -> str:
    """A number with its noun.

    >>> counted(1, "file"), counted(1200, "file")
    ('1 file', '1,200 files')
    """
    return f"{number:,} {noun}{'s' * (number != 1)}"


def total(files: Sequence[File]) -> str:
    """How many files, and how large."""
    return f"{counted(len(files), 'file')}, {format_size(sum(file.size for file in files))}"


def headed(head: str, files: Sequence[File], is_terse: bool) -> list[str]:
    """A headline with the total, and the list. With `is_terse`, a plain project takes two lines."""
    head = f"{head} {total(files)}:"
    # One line has no room for a folder's files, but a file of another kind still shows.
    for limit in (_MAX_LINES, _MAX_IN_LINE) if is_terse else ():
        names = ", ".join(name for name, _ in _rows(files, limit, is_by_kind=True))
        if len(lines := _WRAPPER.wrap(f"{head} {names}")) <= 1 + (limit == _MAX_IN_LINE):
            return lines
    return [head, *listing(files)]


def listing(files: Sequence[File]) -> list[str]:
    """A line for each file. A long list sums up files of one kind, so that an odd one shows."""
    rows = _rows(files, _MAX_LINES)
    width = min(60, max((len(name) for name, _ in rows), default=0))
    return [f"  {name:<{width}}  {size}" for name, size in rows]


def _rows(files: Sequence[File], limit: int, is_by_kind: bool = False) -> list[tuple[str, str]]:
    """Names and sizes. With `is_by_kind`, a row sums up only one folder's files of one ending."""
    groups = [[file] for file in files]
    ways = ((True, True), (False, True), (True, False), (False, False))
    for by_folder, by_ending in ways[:1] if is_by_kind else ways:
        alike: dict[tuple[str, str], list[list[File]]] = {}
        for group in groups:
            name = group[0].name
            folder = name[: name.find("/") + 1] if by_folder else ""
            alike.setdefault((folder, _ending(name) if by_ending else ""), []).append(group)
        excess = len(groups) - limit
        groups = []
        for members in sorted(alike.values(), key=len, reverse=True):
            groups += [[file for group in members for file in group]] if excess > 0 else members
            excess -= len(members) - 1
    names = sorted(file.name for file in files)
    return sorted(_row(group, names) for group in groups)


def _row(group: Sequence[File], names: list[str]) -> tuple[str, str]:
    """`names` are those of all files, in order."""
    if len(group) == 1:
        return printable(group[0].name, lines=False), format_size(group[0].size)
    folder = posixpath.commonpath({posixpath.dirname(file.name) for file in group})
    name = f"{folder}/" if folder else ""
    # "0" is the letter after "/", so all names in this folder lie between the two.
    inside = bisect.bisect_left(names, f"{name[:-1]}0") - bisect.bisect_left(names, name)
    if not name or inside > len(group):
        endings = {_ending(file.name) for file in group}
        name += "**/*" if any("/" in file.name[len(name) :] for file in group) else "*"
        name += endings.pop() if len(endings) == 1 else ""
    return printable(name, lines=False), total(group)


def _ending(name: str) -> str:
    return posixpath.splitext(name)[1]


def send_options(names: Sequence[str]) -> str:
    """The options that would send these paths, as they are to be typed."""
    words = [word for name in names for word in ("--send", name)]
    return printable(command_line(words), lines=False)


def some(names: Sequence[str], limit: int = 5) -> str:
    """The first few names on one line, and the number of the others."""
    others = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    # A lone dot would pass for the end of a sentence that lacks its names.
    shown = [". (the rest of the working folder)" if x == "." else x for x in names[:limit]]
    return printable(", ".join(shown), lines=False) + others

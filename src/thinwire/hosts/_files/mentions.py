"""The files that a program's strings name, and that it therefore may open."""

from __future__ import annotations

import functools
import os
import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from thinwire.hosts._files.selection import Selection, is_data

_MAX_FOLDERS = 64


def named_in_code(texts: Iterable[tuple[str, Path]], selection: Selection) -> list[Path]:
    """The existing paths that strings name, alone or joined to a folder that another one names.

    Args:
        texts: each string, with the Python file that has it.
        selection: gives the working folder, and the folders that must not be searched.
    """
    texts = [(text, file) for text, file in texts if re.search(r"\w", text) and text.isprintable()]
    entries = functools.cache(entries_of)

    @functools.cache
    def entry_for(text: str) -> str | None:
        """The name that a folder must have in it for this path to exist, if there is one."""
        head = re.split(r"[/\\]", text)[0]
        return None if re.search(r"^\.{0,2}$|^~|^\w:$|\*", head) else head.lower()

    def below(folder: Path, text: str) -> list[Path]:
        if (entry := entry_for(text)) is not None and entry not in entries(folder):
            return []
        path = selection.absolute(text, folder)
        if path == selection.root:
            return []
        return [path] if is_data(path) else selection.matches(path)

    paths: dict[Path, None] = {}
    for text, file in texts:
        for folder in dict.fromkeys([selection.root, file.parent]):
            paths.update(dict.fromkeys(below(folder, text)))
    tails = list(dict.fromkeys(text.lstrip("/\\") for text, _ in texts if ".." not in text))
    # A tool has tens of thousands of strings, of which few begin with a name in a folder.
    by_entry: dict[str | None, list[int]] = defaultdict(list)
    for index, tail in enumerate(tails):
        by_entry[entry_for(tail)].append(index)
    pending = [path for path in paths if selection.is_folder(path) and selection.holds(path)]
    for _ in range(_MAX_FOLDERS):
        if pending and not selection.why_not(folder := pending.pop(0)):
            indices = sorted(
                x for entry in (None, *entries(folder)) for x in by_entry.get(entry, ())
            )
            joined = [
                path for x in indices for path in below(folder, tails[x]) if path not in paths
            ]
            paths.update(dict.fromkeys(joined))
            pending += filter(selection.is_folder, joined)
    return list(paths)


def entries_of(folder: Path | str) -> set[str]:
    """The names in a folder, in lower case."""
    try:
        return {name.lower() for name in os.listdir(folder)}
    except OSError:
        return set()

"""The files that a program's strings and its tables name, and that it therefore may open."""

from __future__ import annotations

import functools
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

from thinwire._base.secrets import text_of
from thinwire.hosts._files.selection import Selection, is_data

_TABLES = (".csv", ".tsv", ".json", ".jsonl", ".txt", ".lst", ".list", ".ini", ".cfg")
_MAX_TABLES = 32
_MAX_TABLE_BYTES = 32 << 20
_HEAD_BYTES = 1 << 18
_MAX_FOLDERS = 64
_MAX_MISSES = 200

_CELL = re.compile(r"""[^\n\r\t,;|="'\[\]{}]+""")
_FILE = re.compile(r".*\w\.[A-Za-z]\w{1,10}")


def named_in_code(texts: Iterable[tuple[str, Path]], selection: Selection) -> list[Path]:
    """The existing paths that strings name, alone or joined to a folder that another one names.

    Args:
        texts: each string, with the Python file that has it.
        selection: gives the working folder, and the folders that must not be searched.
    """
    texts = [(text, file) for text, file in texts if re.search(r"\w", text) and text.isprintable()]
    entries = functools.cache(_entries)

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
    pending = [path for path in paths if path.is_relative_to(selection.top) and path.is_dir()]
    for _ in range(_MAX_FOLDERS):
        if pending and not selection.why_not(folder := pending.pop(0)):
            indices = sorted(
                x for entry in (None, *entries(folder)) for x in by_entry.get(entry, ())
            )
            joined = [
                path for x in indices for path in below(folder, tails[x]) if path not in paths
            ]
            paths.update(dict.fromkeys(joined))
            pending += filter(Path.is_dir, joined)
    return list(paths)


def named_in_tables(files: Iterable[Path], selection: Selection) -> Iterator[Path]:
    """The existing files that the tables and lists among these files name."""
    tables = [file for file in files if file.name.lower().endswith(_TABLES)]
    tables = [file for file in tables if file.name != "dataset_info.json"]  # it lists unused sets
    # A data set's index lies above its samples, which may be texts too.
    for table in sorted(tables, key=lambda file: len(file.parts))[:_MAX_TABLES]:
        near = [selection.root, table.parent]
        inner = [entry for folder in reversed(near) for entry in _subfolders(folder)]
        folders = list(dict.fromkeys([*near, *inner]))[:_MAX_FOLDERS]
        if any(_located(_file_names(table, _HEAD_BYTES), folders)):
            yield from _located(_file_names(table, _MAX_TABLE_BYTES), folders)


def _file_names(table: Path, limit: int) -> Iterator[str]:
    with table.open("rb") as stream:
        text = text_of(stream.read(limit))
    for match in _CELL.finditer(re.sub(r"\\+/?", "/", text)):
        if "." in (cell := match[0].strip()) and len(cell) < 256:
            # A list may have a label after each name.
            yield from filter(_FILE.fullmatch, dict.fromkeys([cell, cell.split()[0]]))


def _located(names: Iterable[str], folders: list[Path]) -> Iterator[Path]:
    misses = 0
    for name in names:
        folder = next((f for f in folders if os.path.isfile(os.path.join(f, name))), None)
        if folder is not None:
            misses = 0
            yield Path(os.path.abspath(os.path.join(folder, name)))
        elif (misses := misses + 1) > _MAX_MISSES:
            return


def _entries(folder: Path) -> set[str]:
    try:
        return {name.lower() for name in os.listdir(folder)}
    except OSError:
        return set()


def _subfolders(folder: Path) -> list[Path]:
    _, names, _ = next(os.walk(folder), ("", [], []))
    return [folder / name for name in sorted(names) if not name.startswith(".")]

"""The files that tables and lists name: CSV in its dialects, JSON, JSON Lines and plain lines.

No format says which column holds paths. So a cell counts if it names a file that exists.
"""

from __future__ import annotations

import contextlib
import csv
import functools
import json
import os
import re
import unicodedata
from collections.abc import Iterable, Iterator
from pathlib import Path

from thinwire._base.files import GUESSED_ENCODING
from thinwire.hosts._files.mentions import entries_of
from thinwire.hosts._files.selection import Selection, is_text

_JSON = (".json", ".jsonl", ".ndjson")
_CSV = (".csv", ".tsv")
_TABLES = (*_JSON, *_CSV, ".txt", ".lst", ".list", ".scp", ".ini", ".cfg")
_DELIMITERS = "\t;|,"
"""Where two are in equally many lines, the first is taken. Texts have commas."""

_MAX_IN_VAIN = 32
"""Tables that name no files, after which the others are taken for samples too."""

_MAX_READ_IN_VAIN = 32 << 20
_HEAD = 1 << 18
"""Beyond so many bytes, a table is read only if its head names a file. It may be a corpus."""

_MAX_FOLDERS = 64
_MAX_NAME = 512
_MAX_WORDS = 3
"""A name after more words stands in prose, which may mention a file that the script never opens."""

_ENDING = re.compile(r"\.[A-Za-z]\w{0,10}(?![\w/]|\.\w)")
_MARK = re.compile(r"""[,\t;|="'\[\]{}]\s*""")
_MARK_OR_SPACE = re.compile(rf"{_MARK.pattern}|\s+")


class Tables:
    """Finds what the tables among some files name."""

    def __init__(self, selection: Selection):
        self._doubtful: dict[str, None] = {}
        self._root = selection.root
        self._entries = functools.cache(entries_of)
        self._subfolders = functools.cache(subfolders)
        self._named: dict[Path, list[Path]] = {}
        self._room = _MAX_READ_IN_VAIN

    def named_by(self, files: Iterable[Path]) -> Iterator[Path]:
        """The existing files that the tables among these files name."""
        tables = [file for file in files if file.name.lower().endswith(_TABLES)]
        in_vain = 0
        # A data set's index lies above its samples, which may be texts too.
        for table in sorted(tables, key=lambda file: str(file).count(os.sep)):
            if table.name == "dataset_info.json":  # LLaMA-Factory's, which lists unused sets
                continue
            if table not in self._named:
                self._named[table] = self._read(table)
            yield from self._named[table]
            in_vain += len(self._named[table]) <= 1  # a sample's label may name that sample
            if in_vain == _MAX_IN_VAIN:
                return

    def doubtful(self) -> list[Path]:
        """The folders that rows have led into without naming a file, as in an unknown encoding."""
        return [Path(folder) for folder in self._doubtful if os.path.isdir(folder)]

    def _read(self, table: Path) -> list[Path]:
        near = [str(self._root), str(table.parent)]
        inner = [subfolder for folder in reversed(near) for subfolder in self._subfolders(folder)]
        folders = list(dict.fromkeys([*near, *inner]))[:_MAX_FOLDERS]
        size = table.stat().st_size
        if size > self._room and not any(self._files(_cells(table, _HEAD), folders)):
            return []
        files = dict.fromkeys(self._files(_cells(table, size), folders))
        if not files and size <= self._room:
            self._room -= size
        return [Path(os.path.abspath(file)) for file in files]

    def _files(self, cells: Iterable[str], folders: list[str]) -> Iterator[str]:
        for cell in cells:
            if "\\" in cell:
                cell = re.sub(r"\\+/?", "/", cell)
            start = 0
            for ending in _ENDING.finditer(cell):
                for name in _names_before(cell, start, ending.end()):
                    if file := self._locate(name, folders):
                        start = ending.end()
                        yield file
                        break
                else:
                    for name in _names_before(cell, start, ending.end()):
                        self._note_doubt(name, folders[:2])

    def _locate(self, name: str, folders: list[str]) -> str:
        """The path of the file with this name in the first folder that has one, or ""."""
        # macOS may store an accent as a character of its own.
        forms = () if name.isascii() else ("NFC", "NFD")
        for spelling in (name, *(unicodedata.normalize(form, name) for form in forms)):
            head = spelling.removeprefix("./").partition("/")[0].lower()
            is_anchored = head in ("", "..") or head.endswith(":")
            for folder in folders[:2] if is_anchored else folders:
                if is_anchored or head in self._entries(folder):
                    path = os.path.join(folder, spelling)
                    if os.path.isfile(path):
                        return path
        return ""

    def _note_doubt(self, name: str, folders: list[str]) -> None:
        head, slash, _ = name.removeprefix("./").partition("/")
        for folder in folders:
            if slash and head.lower() in self._entries(folder):
                self._doubtful[os.path.join(folder, head)] = None


def _names_before(cell: str, start: int, end: int) -> Iterator[str]:
    """What may be a file's name and ends at `end`, the longest first.

    A cell may hold more than a name, as "3 a.jpg", "a.jpg#0" and "['a.jpg', 'b.jpg']" do.
    """
    if end - start <= _MAX_NAME:
        yield cell[start:end].lstrip()
    is_short = len(cell[max(start, end - _MAX_NAME) : end].split()) <= _MAX_WORDS
    marks = _MARK_OR_SPACE if is_short else _MARK
    for mark in marks.finditer(cell, max(start, end - _MAX_NAME), end):
        yield cell[mark.end() : end]


def _cells(table: Path, limit: int) -> Iterator[str]:
    """The texts in a table's first bytes. Lines are read singly, so a broken one costs no other."""
    with table.open("rb") as stream:
        data = stream.read(limit)
    encoding = json.detect_encoding(data)
    text = data.decode(encoding, "surrogateescape" if encoding.startswith("utf-8") else "replace")
    lines = text.replace("\r", "\n").split("\n")
    delimiter = max(_DELIMITERS, key=lambda sign: sum(sign in line for line in lines[:100]))
    lines = [
        line if is_text(line) else _as_excel_saves(line) for line in lines if _ENDING.search(line)
    ]
    if table.name.lower().endswith(_JSON):
        return (string for line in lines for string in _json_strings(line))
    if table.suffix.lower() not in _CSV:  # its names have no quotes, even if they have a comma
        return iter(lines)
    return (cell for line in lines for cell in _csv_cells(line, delimiter))


def _as_excel_saves(line: str) -> str:
    return line.encode(errors="surrogateescape").decode(GUESSED_ENCODING, "replace")


def _csv_cells(line: str, delimiter: str) -> list[str]:
    try:
        return next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
    except csv.Error:  # a cell of more than 128 kB
        return line.split(delimiter)


def _json_strings(line: str) -> Iterator[str]:
    """Keys and values. One at a time, since a large document's tree may not fit into memory."""
    decoder = json.JSONDecoder(strict=False)
    end = 0
    with contextlib.suppress(ValueError):
        while (start := line.find('"', end)) >= 0:
            string, end = decoder.raw_decode(line, start)
            yield string


def subfolders(folder: Path | str) -> list[str]:
    """The visible ones."""
    _, names, _ = next(os.walk(folder), ("", [], []))
    return [os.path.join(folder, name) for name in sorted(names) if not name.startswith(".")]

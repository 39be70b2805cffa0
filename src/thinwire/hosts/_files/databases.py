"""The files of an SQLite database, which its library opens without Python."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from urllib.parse import quote, unquote

LOGS = ("-wal", "-journal")
"""The endings of the files beside a database that hold a part of its content."""

INDEX = "-shm"
"""The ending of the file that the connections share. SQLite makes it again from the log."""

DATABASE = re.compile(rf".*\.(db3?|sqlite3?)({'|'.join(LOGS)})?", re.I)
"""The usual names."""

MAX_ORIGINALS = 32 << 20
"""The bytes of all databases that are kept as the script has found them."""

_URI = re.compile(r"file:(?://[^/]*)?(?:/(?=[A-Za-z]:))?([^?#]*)\??([^#]*)")


def parse_database(name: str | bytes | os.PathLike[str]) -> tuple[str, list[str]]:
    """The file and the options that `sqlite3.connect` is given. The file is "" if there is none.

    >>> parse_database("file:my%20runs.db?mode=ro"), parse_database(":memory:")
    (('my runs.db', ['mode=ro']), ('', []))
    """
    file = os.fsdecode(name)
    options: list[str] = []
    if uri := _URI.match(file):
        file = unquote(uri[1], errors="surrogateescape")
        options = [option for option in uri[2].split("&") if option]
    is_in_memory = file == ":memory:" or "mode=memory" in options
    return "" if is_in_memory else file, options


def database_uri(file: str, options: list[str]) -> str:
    """The reverse of `parse_database`."""
    return f"file:{quote(os.fsencode(file), safe='')}?{'&'.join(options)}"


class Originals:
    """The databases as they were before the script opened them.

    A joiner's script repeats what the first host's has written, such as a run's unique name.

    Attributes:
        contents: By each database's path, the bytes of its file and its logs, by their endings.
    """

    def __init__(self) -> None:
        self.contents: dict[str, dict[str, bytes]] = {}
        self._opened: set[str] = set()
        self._room = MAX_ORIGINALS

    def keep(self, path: str) -> None:
        """Call before each connection. Reading the file after the first would end its locks."""
        real = os.path.realpath(path)
        if real in self._opened:
            return
        self._opened.add(real)
        files = {x: Path(real + x) for x in ("", *LOGS) if os.path.isfile(real + x)}
        with contextlib.suppress(OSError):
            size = sum(file.stat().st_size for file in files.values())
            if "" in files and size <= self._room:
                self.contents[path] = {ending: file.read_bytes() for ending, file in files.items()}
                self._room -= size

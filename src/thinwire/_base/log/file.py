"""A host's log file. A record is a line with its time and level, and the indented lines below."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from thinwire._base.system.files import appending, state_folder

MAX_SIZE = 1_000_000
MAX_FILES = 50

_MAX_RECORD = 16_000
"""Characters. A traceback of a hundred frames fits."""

_RECORD = re.compile(r"^\S+ \S+ (DEBUG|INFO|WARNING|ERROR|CRITICAL) (.*(?:\n  .*)*)\n", re.M)
_LEVELS = {x: getattr(logging, x) for x in ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")}
_NAMES = {level: name for name, level in _LEVELS.items()}  # a script may rename `logging`'s


class Record(NamedTuple):
    """A record as it is read back. Its level is one of `logging`."""

    level: int
    text: str


def records_in(data: bytes) -> list[Record]:
    """The records in a part of a log."""
    matches = _RECORD.findall(data.decode(errors="replace"))
    return [Record(_LEVELS[level], text.replace("\n  ", "\n")) for level, text in matches]


def new_file(command: str) -> str:
    """Make an empty log that only this user can read, and delete the oldest. Raises an OSError."""
    folder = state_folder() / "logs"
    folder.parent.mkdir(0o700, parents=True, exist_ok=True)
    folder.mkdir(exist_ok=True)
    with contextlib.suppress(OSError):  # another run may be deleting them too
        for old in sorted(folder.glob("*.log"), key=os.path.getmtime)[: 1 - MAX_FILES]:
            old.unlink()
    descriptor, name = tempfile.mkstemp(".log", time.strftime(f"%Y%m%d-%H%M%S-{command}-"), folder)
    os.close(descriptor)
    return name


class LogFile(logging.Handler):
    """Appends each record by one write, so that several processes can share the file.

    The file stays open for good: a local joiner may not open it later, and a script's `dictConfig`
    closes all handlers. It isn't rotated, since the other processes would keep the old one.
    """

    def __init__(self, path: str):
        super().__init__()
        self.path = path
        self._file = Path(path).open("a+b", buffering=0)  # noqa: SIM115
        self._read_to = 0

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record. No text can pass for a further record, or steer a terminal."""
        text = record.getMessage()
        if len(text) > _MAX_RECORD:
            text = f"{text[: _MAX_RECORD // 4]}\n...\n{text[-3 * _MAX_RECORD // 4 :]}"
        text = "\n  ".join(map(_printable, text.splitlines()))
        moment = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(record.created))
        line = f"{moment}.{record.msecs:03.0f} {_NAMES[record.levelno]} {text}\n".encode()
        with appending(self._file.fileno()):
            if self._size() + len(line) > MAX_SIZE:
                self._shorten()
            self._file.write(line)

    def news(self) -> list[Record]:
        """What any process has written since the last call. After a shortening, that is all."""
        with self.lock or contextlib.nullcontext():
            if (size := self._size()) == self._read_to:
                return []
            start = self._read_to if size > self._read_to else 0
            with appending(self._file.fileno()):
                data = self._read(start)
            self._read_to = start + len(data)
        return records_in(data)

    def holds(self, text: str) -> bool:
        """Whether a record has exactly this text."""
        with self.lock or contextlib.nullcontext(), appending(self._file.fileno()):
            return any(record.text == text for record in records_in(self._read(0)))

    def close_file(self) -> None:
        """Unlike `close`, this is only ever called by thinwire."""
        self._file.close()

    def _size(self) -> int:
        return os.fstat(self._file.fileno()).st_size

    def _read(self, start: int) -> bytes:
        self._file.seek(start)
        return self._file.read()

    def _shorten(self) -> None:
        """Keep the beginning with the versions, the earliest errors, and the latest records."""
        data = self._read(0)
        kept = bytearray()
        position = 0
        for match in _RECORD.finditer(data.decode(errors="replace")):
            record = match[0].encode()
            position += len(record)
            room = MAX_SIZE // 3 if _LEVELS[match[1]] > logging.INFO else MAX_SIZE // 20
            if len(kept) < room or position > len(data) - MAX_SIZE // 4:
                kept += record
            elif not kept.endswith(b"\n...\n"):
                kept += b"...\n"
        self._file.truncate(0)
        self._file.write(kept)


def _printable(line: str) -> str:
    return line if line.isprintable() else "".join(x if x.isprintable() else "?" for x in line)

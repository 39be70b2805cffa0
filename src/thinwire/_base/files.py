"""Reading users' files (settings, clusters, hosts, traces, matrices), and writing results."""

from __future__ import annotations

import contextlib
import json
import os
import re
import tempfile
import tomllib
import unicodedata
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO

from thinwire._base.system.files import replace
from thinwire.errors import InputError

MAX_SIZE = 32 << 20
"""Bytes: a matrix of 2,000 machines. What is larger is no description of a cluster."""

_PIECE = 1 << 20

GUESSED_ENCODING = "cp1252"
"""Of a table that is not UTF-8. Nothing in the file says which code page Excel has used."""


def read_text(
    path: str | os.PathLike[str], *, table: bool = False, limit: int = 0, remedy: str = ""
) -> str:
    r"""The text of a user's file, whatever system and editor it was saved with.

    UTF-8 and UTF-16, with or without a byte order mark and whatever the locale says; line ends
    become "\n".

    Args:
        path: the file; a pipe will do.
        table: What is neither is taken for Windows' Western code page, as Excel saves
            CSV files, and no-break spaces stay, for they group digits.
        limit: the largest size in bytes, if not `MAX_SIZE`.
        remedy: what to do about a larger file.

    Raises:
        InputError: it can't be read, is larger than `limit`, or is no text.
    """
    return read_with_encoding(path, table=table, limit=limit, remedy=remedy)[0]


def read_with_encoding(
    path: str | os.PathLike[str], *, table: bool = False, limit: int = 0, remedy: str = ""
) -> tuple[str, str]:
    """As `read_text`, and the encoding. `GUESSED_ENCODING` is the only one that may be wrong."""
    limit = limit or MAX_SIZE
    try:
        with open(path, "rb") as file:
            # One read of `limit` bytes would reserve them all, however small the file is.
            pieces = iter(lambda: file.read(_PIECE), b"")
            too_large = os.fstat(file.fileno()).st_size > limit  # a pipe states no size
            data = b"" if too_large else b"".join(islice(pieces, limit // _PIECE + 1))
    except OSError as error:
        raise InputError(f"{path}: cannot be read: {error.strerror}") from None
    if too_large or len(data) > limit:
        remedy = remedy or "Check that this is the file you meant"
        raise InputError(f"{path}: larger than {limit >> 20} MiB, the most that is read. {remedy}")
    # This goes by the first four bytes alone. A statistical guess, such as charset-normalizer's,
    # garbles short files of valid UTF-8, and refuses tables in Eastern code pages.
    encoding = json.detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        data = error.object  # without a byte order mark
        if not table or b"\0" in data:
            line = data[: error.start].count(b"\n") + 1
            raise InputError(
                f"{path}:{line}: not UTF-8 text (byte {data[error.start]:#04x}): save it as UTF-8"
                + (", and a workbook as CSV" if table else "")
            ) from None
        encoding = GUESSED_ENCODING
        text = data.decode(encoding, errors="replace")
    # macOS may store an accent as a character of its own: names would not equal their repeats.
    text = unicodedata.normalize("NFC", text.replace("\r\n", "\n").replace("\r", "\n"))
    return (text if table else text.replace("\u00a0", " ")), encoding


def parse_toml(text: str, name: str) -> dict[str, Any]:
    """The values of a TOML text. An `InputError` names the file by `name`, and the line."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        lines = text.rstrip("\n").split("\n")
        found = re.search(r"at line (\d+)", str(error))  # `lineno` is new in Python 3.14
        line = min(int(found[1]), len(lines)) if found else len(lines)
        shown = lines[line - 1][:60]
        raise InputError(f"{name}:{line}: not valid TOML: {error}: {shown!r}") from None


def check_file(option: str, path: Path | None, *endings: str) -> None:
    """Refuse an output path, named by `option`, before the work begins. None passes."""
    if path is None:
        return
    if endings and path.suffix not in endings:
        raise InputError(f"{option} {path}: the name must end in {' or '.join(endings)}")
    if path.is_dir() or not path.parent.is_dir():
        raise InputError(f"{option} {path}: must be a file in a folder that exists")


def write_file(option: str, path: Path, text: str) -> None:
    """Replace a file atomically. A failure is an InputError that names `option`."""
    try:
        write_whole(path, text.encode())
    except OSError as error:
        raise InputError(f"{option} {path}: cannot be written: {error.strerror}") from None


def write_whole(path: Path, data: bytes, mode: int = 0o644) -> None:
    """Replace a file by these bytes, see `replacing`."""
    with replacing(path, mode) as stream:
        stream.write(data)


@contextlib.contextmanager
def replacing(path: Path, mode: int = 0o644) -> Iterator[BinaryIO]:
    """A new file that takes the place of `path` when the block ends without an error.

    Neither a reader nor a crash finds half of it. Only this user can read it until it gets `mode`.
    """
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as stream:
            yield stream
        os.chmod(temporary, mode)
        replace(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise

"""Reading users' files (settings, clusters, hosts, traces, matrices), and writing results.

Files come from editors on three systems, from spreadsheets and out of chats. What has one meaning
is taken as if written like the examples in the docs; the rest is refused with line, value and fix.
"""

from __future__ import annotations

import codecs
import json
import os
import re
import tempfile
import tomllib
import unicodedata
from itertools import islice
from pathlib import Path
from typing import Any

from thinwire._base.system.files import replace
from thinwire.errors import InputError
from thinwire.units import format_rate

MAX_SIZE = 32 << 20
"""Bytes: a matrix of 2,000 machines. What is larger is no description of a cluster."""

_PIECE = 1 << 20
_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_OTHER_KINDS = (
    (b"PK\x03\x04", "a workbook or archive: save the sheet as CSV"),
    (b"\xd0\xcf\x11\xe0", "a workbook: save the sheet as CSV"),
    (b"\x1f\x8b", "compressed: unpack it first"),
    (b"%PDF", "a PDF, no text"),
)
_FENCE = re.compile(r"\s*```[^`\n]*\n(.*?)\n?```\s*", re.DOTALL)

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
        table: of numbers. What is not UTF-8 is taken for Windows' Western code page, as Excel saves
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
    for start, kind in _OTHER_KINDS:
        if data.startswith(start):
            raise InputError(f"{path}: cannot be read: it is {kind}")
    data, encoding = _encoding_of(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data[: error.start].count(b"\n") + 1
        if encoding != "utf-8" or not table:
            raise InputError(
                f"{path}:{line}: not UTF-8 text (byte {data[error.start]:#04x}): save it as UTF-8"
            ) from None
        encoding = GUESSED_ENCODING
        text = data.decode(encoding, errors="replace")
    # macOS may store an accent as a character of its own: names would not equal their repeats.
    text = unicodedata.normalize("NFC", text.replace("\r\n", "\n").replace("\r", "\n"))
    text = text if table else text.replace("\u00a0", " ")
    fenced = _FENCE.fullmatch(text)  # copied from a chat or a README; lines keep their numbers
    return (text if fenced is None else f"\n{fenced[1]}\n"), encoding


def _encoding_of(data: bytes) -> tuple[bytes, str]:
    """The bytes without their mark, and how they are to be read."""
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return data.removeprefix(mark), encoding
    # Our files begin with an ASCII character: a zero beside it is half of a UTF-16 one.
    if data[1:2] == b"\0":
        return data, "utf-16-le"
    return data, "utf-16-be" if data[:1] == b"\0" else "utf-8"


def parse_toml(text: str, name: str, example: str) -> dict[str, Any]:
    """The values of a TOML text.

    Args:
        text: as `read_text` gives it.
        name: the file's, for messages.
        example: a small valid one, for those who bring another kind of file.

    Raises:
        InputError: names the line, and the kind of file where it is a known other one.
    """
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        found = re.search(r"at line (\d+)", str(error))
        line = int(found[1]) if found else max(len(text.splitlines()), 1)
        if other := _other_form(text):
            shown = "\n  ".join(["", *example.splitlines()])
            raise InputError(f"{name}: this is {other}. Write TOML, such as{shown}") from None
        hint = _hint(text.split("\n")[line - 1])
        raise InputError(f"{name}:{line}: not valid TOML: {error}{hint}") from None


def _hint(line: str) -> str:
    """What is often wrong with a line that is nearly TOML."""
    if re.search("[“”„‘’]", line):
        return "; write straight quotes, not curly ones"
    value = line.partition("=")[2].strip()
    if re.match(r"\d+,\d", value):
        return "; write a decimal point, not a comma"
    if re.match(r"[^\W_]", value) and re.search(r"[a-zA-Z/]", value):
        return f'; put text in quotes: "{value}"'
    return ""


def _other_form(text: str) -> str:
    """The kind of file that a text is, where it's one that people have beside ours."""
    if text.lstrip().startswith(("{", "[{")):
        try:
            found = json.loads(text)
        except ValueError:
            return ""
        return _iperf3(found) or "JSON"
    lines = [line for line in text.splitlines() if line.strip() and line.lstrip()[0] not in "#;"]
    if any(re.match(r"\s*Host(Name)?\s+\S", line, re.IGNORECASE) for line in lines):
        return "an ssh configuration"
    if lines and not any("=" in line or line.lstrip()[0] == "[" for line in lines):
        if all(re.match(r"\s*(- |[\w.-]+:(\s|$))", line) for line in lines):
            return "YAML"
        if all(re.search(r"[,;\t]", line) for line in lines):
            return "a table"
        return "a list, or plain text"
    return ""


def _iperf3(found: Any) -> str:
    """What iperf3 has measured, in words; "" for other JSON."""
    try:
        rate = format_rate(found["end"]["sum_received"]["bits_per_second"] / 8)
    except (KeyError, TypeError):
        return ""
    return f"what iperf3 prints, and says {rate}"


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


def write_whole(path: Path, data: bytes) -> None:
    """Replace a file atomically: neither a reader nor a crash leaves half of it."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as stream:
            stream.write(data)
        os.chmod(temporary, 0o644)  # a temporary file is private, a report is to be shared
        replace(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise


def quoted(value: Any) -> str:
    """A string or a list as TOML writes it."""
    # JSON's escapes are TOML's too, except that TOML wants DEL escaped.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")

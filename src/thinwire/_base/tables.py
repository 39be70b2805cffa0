"""Tables that users bring: from spreadsheets, from measuring scripts, typed by hand.

Blank rows, comments, closing separators and Excel's `sep=;` line say nothing and are left out.
"""

from __future__ import annotations

import csv
import io
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain

from thinwire._base.files import read_with_encoding
from thinwire._base.numbers import decimal_mark, read_number
from thinwire.errors import InputError

_SEPARATORS = "\t;|,"
"""Where two do equally well, the first is taken: a comma may also be a decimal mark."""

_LOOK = 50
"""Lines that a separator is judged by."""

_COMMENT = re.compile(r"\s*(?:```|#(?!(?:DIV|N/A|NAME|NULL|NUM|REF|VALUE)))")
"""Markdown's fence, or what begins with # and is none of a spreadsheet's errors."""

_TOTAL = re.compile(r"(?:(?:grand )?total|sum):?", re.I)
"""What a spreadsheet calls a last row of sums, which is no measurement."""

_FORMULA = r"'*(?:\s*[=+@-]|[\t\r])"
"""How a cell begins that a spreadsheet would compute, or that looks like one made harmless."""


@dataclass(frozen=True)
class Row:
    """A line number, from 1, and the texts of its cells, without empty ones at the end."""

    line: int
    cells: list[str]

    def at(self, column: int) -> str:
        """A cell; "" beyond the last."""
        return self.cells[column] if column < len(self.cells) else ""

    @property
    def text(self) -> str:
        """For messages."""
        text = ", ".join(self.cells)
        return repr(text if len(text) <= 60 else f"{text[:57]}...")


@dataclass(frozen=True)
class Sheet:
    """The rows of a file that hold anything.

    Args:
        name: the file's.
        rows: in their order.
        separator: between their cells.
        encoding: The encoding in which the file was read.
    """

    name: str
    rows: Sequence[Row]
    separator: str = ","
    encoding: str = "utf-8"

    @cached_property
    def _mark(self) -> str:
        """The decimal mark, see `read_number`; where a semicolon separates, it may be a comma."""
        mark = decimal_mark(chain.from_iterable(row.cells for row in self.rows))
        return mark or ("?" if self.separator == ";" else "")

    def number(self, row: Row, text: str) -> float:
        """A cell's number.

        Raises:
            InputError: names the line; no number, or one with two meanings.
        """
        if "," not in text and self._mark in ("", "."):
            try:
                return float(text)
            except ValueError:
                pass
        try:
            return float(read_number(text, self._mark))
        except InputError as error:
            raise InputError(f"{self.name}:{row.line}: {error}") from None


def read_sheet(path: str | os.PathLike[str], *, words: bool = False, limit: int = 0) -> Sheet:
    """The table in a file.

    Args:
        path: the file.
        words: its cells are mostly text, so the header decides the separator.
        limit: see `read_text`.

    Raises:
        InputError: it can't be read, see `read_text`.
    """
    name = os.fspath(path)
    text, encoding = read_with_encoding(path, table=True, limit=limit)
    lines = text.split("\n")
    if re.fullmatch(r"sep=.", lines[0]):
        lines[0] = ""
    # Comments keep their place, so that lines keep their numbers.
    lines = ["" if _COMMENT.match(line) else line for line in lines]
    separator = _separator([line for line in lines if line.strip()][:_LOOK], words)
    try:
        rows = _split(lines, separator)
    except csv.Error as error:
        raise InputError(f"{name}: {error}; is a quote left open?") from None
    if not words:  # a pasted name may have no-break spaces in some rows; a file's name keeps them
        rows = [Row(row.line, [cell.replace("\xa0", " ") for cell in row.cells]) for row in rows]
        if len(rows) > 2 and _TOTAL.fullmatch(next(filter(None, rows[-1].cells))):
            rows.pop()
    return Sheet(name=name, rows=_without_margin(rows), separator=separator, encoding=encoding)


def csv_text(rows: Iterable[Iterable[object]]) -> str:
    """The rows as a CSV file, in which a spreadsheet finds no formula.

    Text that would begin a formula gets an apostrophe in front. Numbers stay as they are.

    >>> print(csv_text([["=SUM(1)", -1.5, "north"]]), end="")
    '=SUM(1),-1.5,north
    """

    def line(row: Iterable[object]) -> str:
        cells = (f"'{c}" if isinstance(c, str) and re.match(_FORMULA, c) else c for c in row)
        # With its default line end the writer also quotes a cell that holds a carriage return.
        csv.writer(out := io.StringIO()).writerow(cells)
        return out.getvalue().removesuffix("\r\n") + "\n"

    return "".join(map(line, rows))


def cell_text(cell: str) -> str:
    """The text from which `csv_text` made this cell."""
    return cell[1:] if re.match(f"'{_FORMULA}", cell) else cell


def is_number(text: str) -> bool:
    """Whether a cell holds a number, perhaps one with two meanings."""
    try:
        read_number(text, ".")
    except InputError:
        return False
    return True


def _separator(lines: list[str], words: bool) -> str:
    """The header's most frequent one for words. For numbers, the one that most lines have."""
    if words:
        header = next((line for line in lines if set(line) & set(_SEPARATORS)), "")
        return max(_SEPARATORS, key=header.count)
    # Titles may stand above numbers, and a matrix needs no header. NumPy separates by spaces.
    last = "".join(lines[-1:])
    is_spaced = len(last.split()) > 1 and all(map(is_number, last.split()))
    candidates = _SEPARATORS[:-1] if is_spaced else _SEPARATORS  # its commas are decimal marks
    common = [x for x in candidates if 2 * sum(x in line for line in lines) > len(lines)]
    return next(iter(common or [x for x in candidates if x in last]), " ")


def _split(lines: list[str], separator: str) -> list[Row]:
    if separator == " ":
        lines = [" ".join(line.split()) for line in lines]
    reader = csv.reader((f"{line}\n" for line in lines), delimiter=separator, skipinitialspace=True)
    rows = []
    for cells in reader:
        cells = [cell.strip() for cell in cells]
        while cells and not cells[-1]:
            cells.pop()
        if cells:
            rows.append(Row(reader.line_num, cells))
    return rows


def _without_margin(rows: list[Row]) -> list[Row]:
    """Without columns at the left that are empty in every row."""
    margin = min((next(i for i, c in enumerate(row.cells) if c) for row in rows), default=0)
    return [Row(row.line, row.cells[margin:]) for row in rows] if margin else rows

"""The first sheet of an Excel workbook, as a table of texts."""

from __future__ import annotations

import io
import warnings
import zipfile
from collections.abc import Iterable, Sequence
from contextlib import closing
from typing import Any
from unicodedata import normalize

from thinwire._base.tables import Row, Sheet
from thinwire.errors import InputError
from thinwire.extras import needs

MAX_UNPACKED = 512 * 2**20
_MAX_CELL = 32_767
_MAX_ROWS = 2**20


def read_workbook(file: str) -> Sheet:
    """A formula counts as the value that was saved with it."""
    with needs("openpyxl", "reading an Excel sheet"):
        import openpyxl

    try:
        with zipfile.ZipFile(file) as archive:
            if sum(part.file_size for part in archive.infolist()) > MAX_UNPACKED:
                raise ValueError(f"it unpacks to more than the limit of {MAX_UNPACKED >> 20} MiB")
        with (
            warnings.catch_warnings(action="ignore"),  # on styles and drop-down lists
            closing(openpyxl.load_workbook(file, read_only=True, data_only=True)) as workbook,
        ):
            sheet: Any = next(s for s in workbook.worksheets if s.sheet_state == "visible")
            sheet.reset_dimensions()  # some programs state too few rows
            lines = zip(range(1, _MAX_ROWS + 1), sheet.values, strict=False)
            rows = [Row(line, cells) for line, values in lines if (cells := _texts(values))]
    except Exception as error:  # the parsers of ZIP and XML raise many kinds
        raise InputError(f"{file} can't be read as a workbook ({error}). Save it as CSV") from None
    return Sheet(file, rows)


def _texts(values: Iterable[object]) -> list[str]:
    cells = ["" if value is None else normalize("NFC", str(value).strip()) for value in values]
    while cells and not cells[-1]:
        cells.pop()
    return cells


def workbook_bytes(rows: Iterable[Sequence[str]]) -> bytes:
    """A workbook whose cells are all text, so that none becomes a formula or a date."""
    with needs("openpyxl", "writing an Excel sheet"):
        import openpyxl
        from openpyxl.cell.cell import ILLEGAL_CHARACTERS_RE

    workbook = openpyxl.Workbook()
    sheet = workbook.worksheets[0]
    sheet.freeze_panes = "A2"
    for line, row in enumerate(rows, start=1):
        for column, text in enumerate(row, start=1):
            if len(text) > _MAX_CELL or ILLEGAL_CHARACTERS_RE.search(text):
                raise InputError(f"Excel can't hold the cell {text[:60]!r}: write a .csv instead")
            if text:
                cell = sheet.cell(line, column, text)
                cell.data_type = "s"
                cell.number_format = "@"
    workbook.save(stream := io.BytesIO())
    return stream.getvalue()

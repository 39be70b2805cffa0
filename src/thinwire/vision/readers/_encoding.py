"""The note on a table whose letters may be garbled."""

from __future__ import annotations

import os

from thinwire._base.files import GUESSED_ENCODING
from thinwire._base.tables import Sheet


def encoding_notes(sheet: Sheet) -> list[str]:
    """A note if the table's code page was guessed. It shows the cell that is likeliest wrong."""
    if sheet.encoding != GUESSED_ENCODING:
        return []
    cells = [cell for row in sheet.rows for cell in row.cells if not cell.isascii()]
    if not cells:
        return []
    example = max(cells, key=lambda cell: len({letter for letter in cell if not letter.isascii()}))
    return [
        f"{os.path.basename(sheet.name)} is not UTF-8, so it is read as Western European text "
        f'(Windows-1252). Save it as "CSV UTF-8" if names are garbled (such as {example[:60]!r}).'
    ]

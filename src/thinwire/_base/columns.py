"""A table for the terminal that never cuts a number."""

from __future__ import annotations

from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Column, Table
from rich.text import Text

__all__ = ["WrappingTable"]

_LONG_NAME = 24
"""Longer cells of the first column take two lines before a column is moved below."""


class WrappingTable(Table):
    """A table without rules. Columns that don't fit go on below, beside the first column again.

    Cells are text, never markup.

    Args:
        gap: spaces between columns.
    """

    def __init__(self, gap: int = 2):
        super().__init__(
            box=None,
            padding=(0, gap, 0, 0),
            pad_edge=False,
            header_style="bold",
            title_justify="left",
            caption_justify="left",
        )

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        first, *others = map(_aligned, self.columns)
        gap = self.padding[1]
        blocks = _blocks(others, options.max_width - min(first[0].cell_len, _LONG_NAME), gap)
        for block in blocks:
            part = WrappingTable(gap)
            part.title = self.title if block is blocks[0] else None
            part.caption = self.caption if block is blocks[-1] else None
            part.add_column(first[0], overflow="fold")
            for column in block:
                part.add_column(column[0], no_wrap=True)
            for cells in list(zip(first, *block, strict=True))[1:]:
                part.add_row(*cells)
            if block is not blocks[0]:
                yield Text()
            yield from Table.__rich_console__(part, console, options)


def _aligned(column: Column) -> list[Text]:
    """Header and cells at one width. rich itself would drop the space that stands in for a mark."""
    cells = [
        c.copy() if isinstance(c, Text) else Text(str(c)) for c in (column.header, *column.cells)
    ]
    width = max(cell.cell_len for cell in cells)
    for cell in cells:
        cell.align("right" if column.justify == "right" else "left", width)
    return cells


def _blocks(columns: list[list[Text]], room: int, gap: int) -> list[list[list[Text]]]:
    blocks: list[list[list[Text]]] = [[]]
    for column in columns:
        if blocks[-1] and sum(gap + each[0].cell_len for each in (*blocks[-1], column)) > room:
            blocks.append([])
        blocks[-1].append(column)
    return blocks

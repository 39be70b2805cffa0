"""The table of all commands and pages. Cells are text, never markup, and no number is cut."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import rich.table
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.text import Text

from thinwire._base.printing import printable
from thinwire.report.pages import fill

_LONG_NAME, _PROSE = 24, 8
"""Longer names, and longer prose, break into lines before a column is moved below."""

_ASCII = str.maketrans({"›": ">", "±": "+-", "×": "x", "–": "-", "µ": "u", "…": "...", "’": "'"})
_STYLES = {"best": "bold green", "miss": "yellow", "yes": "green", "no": "bold red"}


@dataclass(frozen=True)
class Cell:
    """A cell with more than text.

    Args:
        text: what it shows.
        note: small print below it, on a page.
        mark: "best", "miss", "yes" or "no"; "chosen" in a first cell marks the row.
        hint: shown on a page when the mouse points at it.
        shade: of its background on a page, 0..1.
    """

    text: str
    note: str = ""
    mark: str = ""
    hint: str = ""
    shade: float = 0.0

    def __rich__(self) -> Text:
        return Text(self.text, _STYLES.get(self.mark, ""))


class Table(rich.table.Table):
    """Print it on a console, or write `{{ table }}` in a template.

    On a narrow terminal, columns that don't fit continue below, beside the first column again.

    Args:
        titles: of the columns.
        rows: of cells; `add_row` adds more.
        left: how many leading columns are aligned left.
        wrap: for prose: break the left-aligned cells into lines first.
        gap: spaces between columns.
        title: above the table.
        caption: below the table.
        css: its class on a page.
    """

    def __init__(
        self,
        *titles: str | Cell,
        rows: Iterable[Sequence[RenderableType]] = (),
        left: int = 1,
        wrap: bool = False,
        gap: int = 2,
        title: str | Text | None = None,
        caption: str | Text | None = None,
        css: str = "summary",
    ):
        super().__init__(box=None, padding=(0, gap, 0, 0), pad_edge=False, header_style="bold")
        self.title, self.caption, self.wrap, self.css = title, caption, wrap, css
        self.title_justify = self.caption_justify = "left"
        for index, name in enumerate(titles):
            self.add_column(name, justify="left" if index < left else "right")
        for row in rows:
            self.add_row(*row)

    def __html__(self) -> str:
        head, *rows = (
            [cell if isinstance(cell, Cell) else Cell(str(cell)) for cell in row]
            for row in zip(*((each.header, *each.cells) for each in self.columns), strict=True)
        )
        return fill("table.html", head=head, rows=rows, table=self)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        texts = [[_text(c, console) for c in (each.header, *each.cells)] for each in self.columns]
        widths = [max(cell.cell_len for cell in cells) for cells in texts]
        right = [each.justify == "right" for each in self.columns]
        breaks = [not r if self.wrap else i == 0 for i, r in enumerate(right)]
        least = _PROSE if self.wrap else _LONG_NAME
        needs = [min(w, least) if b else w for w, b in zip(widths, breaks, strict=True)]
        gap, room = self.padding[1], options.max_width - needs[0]
        blocks: list[list[int]] = [[]]
        for i in range(1, len(texts)):
            needed = sum(gap + needs[j] for j in (*blocks[-1], i))
            if blocks[-1] and needed > room:
                blocks.append([])
            blocks[-1].append(i)
        for i, cells in enumerate(texts):
            for cell in cells if right[i] else ():
                cell.align("right", widths[i])  # rich would drop a space that stands in for a mark
        for block in blocks:
            part, shown = Table(gap=gap), [0, *block]
            if block is not blocks[0]:
                yield Text()
            elif self.title:
                part.title = _text(self.title, console, "table.title")
            if self.caption and block is blocks[-1]:
                part.caption = _text(self.caption, console, "table.caption")
            for i in shown:
                part.add_column(texts[i][0], overflow="fold", no_wrap=not breaks[i])
            for number, row in enumerate(self.rows, start=1):
                part.add_row(*(texts[i][number] for i in shown), style=row.style)
            yield from rich.table.Table.__rich_console__(part, console, options)


def _text(cell: RenderableType, console: Console, style: str = "") -> Text:
    cell = cell.__rich__() if isinstance(cell, Cell) else cell
    text = cell.copy() if isinstance(cell, Text) else Text(str(cell), style)
    text.plain = plain(printable(text.plain, mark=" ").replace("\t", " "), console)
    return text


def plain(text: str, console: Console) -> str:
    """The text without control codes, as the console's encoding can show it."""
    text = printable(text)
    try:
        text.encode(console.encoding)
    except (UnicodeEncodeError, LookupError):
        return text.translate(_ASCII).encode("ascii", "replace").decode()
    return text

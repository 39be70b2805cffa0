"""A matrix of all pairs in a table of its own: with or without titles and the nodes' names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NoReturn

from thinwire._base.tables import Row, Sheet, is_number
from thinwire.errors import InputError

__all__ = ["file_matrix"]

_Places = tuple[Sequence[Row], list[int]]
"""Each node's row, and each node's column."""


def file_matrix(sheet: Sheet, names: Sequence[str]) -> tuple[list[list[Any]], list[int]]:
    """The cells, rows and columns in the order of the nodes, and the line of each row.

    Rows or columns that have the nodes' names may stand in any order, and others among them.

    Args:
        sheet: the table.
        names: the nodes'.

    Raises:
        InputError: a pair is missing, rows or columns have other names, or a number can't be read.
    """
    rows, columns = _by_header(sheet, names) or _by_order(sheet, names)
    cells = []
    for i, row in enumerate(rows):
        # The diagonal isn't read: people leave it empty, or write a dash.
        texts = ["0" if i == j else row.at(column) for j, column in enumerate(columns)]
        if "" in texts:
            raise InputError(
                f"{sheet.name}:{row.line}: no number from {names[i]} to {names[texts.index('')]}: "
                "the table needs one for each pair (row: from, column: to)"
            )
        cells.append([sheet.number(row, text) if is_number(text) else text for text in texts])
    return cells, [row.line for row in rows]


def _by_header(sheet: Sheet, names: Sequence[str]) -> _Places | None:
    """By a row above the numbers that has the nodes' names; None where there is none."""
    above = range(0 if all(map(is_number, names)) else len(sheet.rows) - len(names))
    for i in above:
        columns = _find(sheet.rows[i].cells, names)
        if columns:
            break
    else:
        return None
    body = sheet.rows[i + 1 :]
    for k in range(len(sheet.rows[i].cells)):
        if k not in columns and (order := _find([row.at(k) for row in body], names)):
            return [body[place] for place in order], columns
    if min(columns) and not all(is_number(row.cells[0]) for row in body):
        _refuse(sheet, body[0], "rows", [row.cells[0] for row in body], names)
    _check_count(sheet, body, names)
    ranks = sorted(columns)  # rows without names stand in the order of the columns
    return [body[ranks.index(column)] for column in columns], columns


def _by_order(sheet: Sheet, names: Sequence[str]) -> _Places:
    """The last rows, in the order of the nodes unless their first cells are names."""
    n = len(names)
    body = sheet.rows[-n:]
    _check_count(sheet, body, names)
    named = int(max(len(row.cells) for row in body) > n)
    order = list(range(n))
    if named:
        first = [row.cells[0] for row in body]
        order = order if _is_counted(first) else _find(first, names)
        if not order:
            _refuse(sheet, body[0], "rows", first, names)
    for row in sheet.rows[:-n]:
        if len(row.cells) > 1 and not _is_counted(row.cells[named:]):  # no title
            _refuse(sheet, row, "columns", row.cells[named:], names)
    return [body[place] for place in order], [place + named for place in order]


def _find(texts: list[str], names: Sequence[str]) -> list[int]:
    """Where each name is among the texts; empty where one is missing or there twice."""
    places: dict[str, int] = {}
    for i, text in enumerate(texts):
        places[text.casefold()] = -1 if text.casefold() in places else i
    found = [places.get(name.casefold(), -1) for name in names]
    return [] if -1 in found else found


def _is_counted(texts: list[str]) -> bool:
    """Whether these are numbers of rows or columns, from 0 or 1, as programs write them."""
    return texts in ([str(i + start) for i in range(len(texts))] for start in (0, 1))


def _check_count(sheet: Sheet, body: Sequence[Row], names: Sequence[str]) -> None:
    if len(body) != len(names):
        raise InputError(
            f"{sheet.name}: the matrix has {len(body)} rows: it needs {len(names)}, one for each "
            "node in their order (row: from, column: to)"
        )


def _refuse(
    sheet: Sheet, row: Row, what: str, found: Sequence[str], names: Sequence[str]
) -> NoReturn:
    raise InputError(
        f"{sheet.name}:{row.line}: the {what} are named {', '.join(found[:3])} ...: name them as "
        f"the nodes ({', '.join(names[:3])} ...), or leave the names out and keep the order"
    )

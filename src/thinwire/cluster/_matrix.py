"""The n x n matrices of a cluster's TOML: measured rates and latencies, inline or from CSV."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NoReturn, TypeAlias

from thinwire._base.tables import Row, Sheet, is_number, read_sheet
from thinwire.cluster._paths import Paths
from thinwire.cluster._table import Table, number_of, text_of
from thinwire.errors import InputError
from thinwire.units import parse_rate, parse_time

_Pair: TypeAlias = tuple[int, int]
_Cells: TypeAlias = list[list[Any]]
# File and line of a cell.
_Places: TypeAlias = Callable[[int, int], str]

_MATRICES = {"rates": ("rate", parse_rate, "Mbit/s"), "latencies": ("latency", parse_time, "ms")}
_SYMMETRIC: dict[str, Callable[[float, float], float]] = {
    "min": min,
    "max": max,
    "mean": lambda one, other: (one + other) / 2,
}

_Layout = tuple[Sequence[Row], list[int]]
"""Each node's row, and each node's column."""


def read_matrix(table: Table, name: str, paths: Paths) -> None:
    """Note every pair's rate or latency.

    Args:
        table: unit, matrix or file, symmetric.
        name: "rates" or "latencies".
        paths: takes what is read.
    """
    attribute, parse, example = _MATRICES[name]
    table.only(("unit", "matrix", "file", "symmetric"), name)
    unit = table.need("unit", text_of, f'{name} has no unit: add unit = "{example}"')
    table.get("unit", lambda unit: parse(f"1 {unit}"), 0.0)
    symmetric = table.get("symmetric", _symmetric, None)
    if ("matrix" in table.items) == ("file" in table.items):
        table.fail("matrix", f"{name} needs either matrix (rows of numbers) or file (CSV)")
    names = [node.name for node in paths.nodes]
    cells, place = (_inline_cells if "matrix" in table.items else _file_cells)(table, names)
    values: dict[_Pair, float] = {}
    for i, row in enumerate(cells):
        for j, cell in enumerate(row):
            if i != j:
                try:
                    text = cell if isinstance(cell, str) else f"{number_of(cell)!r} {unit}"
                    values[i, j] = parse(text)
                except InputError as error:
                    raise InputError(
                        f"{place(i, j)}: row {i}, column {j} of {name}: {error}"
                    ) from None
    for (i, j), value in values.items():
        both = value if symmetric is None else symmetric(value, values[j, i])
        if problem := paths.set(attribute, (i, j), both, partial(place, i, j)):
            raise InputError(f"{place(i, j)}: row {i}, column {j} of {name}: {problem}")


def _symmetric(value: Any) -> Callable[[float, float], float]:
    if not isinstance(value, str) or value not in _SYMMETRIC:
        raise InputError(
            f"{value!r} must be one of {', '.join(_SYMMETRIC)} (of both directions), or left out "
            "to keep each direction as it is"
        )
    return _SYMMETRIC[value]


def _inline_cells(table: Table, names: list[str]) -> tuple[_Cells, _Places]:
    (rows, path), n = table.items["matrix"], len(names)
    if not isinstance(rows, list) or not all(isinstance(row, list) for row in rows):
        table.fail("matrix", "matrix must be a list of rows, each a list of numbers")
    if len(rows) != n:
        table.source.fail(path, _wrong_count(rows, names))
    for i, row in enumerate(rows):
        if len(row) != n:
            table.source.fail(
                (*path, i),
                f"row {i} ({names[i]}) has {len(row)} numbers: it needs {n}, one for each node in "
                "their order",
            )
    return rows, lambda row, column: table.source.at((*path, row, column))


def _file_cells(table: Table, names: list[str]) -> tuple[_Cells, _Places]:
    """Rows or columns that have the nodes' names may stand in any order, and others among them."""
    file = table.source.file(table.place("file"), table.need("file", text_of, ""))
    sheet = read_sheet(file)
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
    return cells, lambda row, column: f"{file}:{rows[row].line}"


def _by_header(sheet: Sheet, names: Sequence[str]) -> _Layout | None:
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


def _by_order(sheet: Sheet, names: Sequence[str]) -> _Layout:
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
        raise InputError(f"{sheet.name}: {_wrong_count(body, names)}")


def _wrong_count(body: Sequence[Any], names: Sequence[str]) -> str:
    return (
        f"the matrix has {len(body)} rows: it needs {len(names)}, one for each node in their order "
        "(row: from, column: to)"
    )


def _refuse(
    sheet: Sheet, row: Row, what: str, found: Sequence[str], names: Sequence[str]
) -> NoReturn:
    raise InputError(
        f"{sheet.name}:{row.line}: the {what} are named {', '.join(found[:3])} ...: name them as "
        f"the nodes ({', '.join(names[:3])} ...), or leave the names out and keep the order"
    )

"""Any number of classes an image: in a column for each, or listed in one cell."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import lru_cache

from thinwire._base.tables import Row, is_number
from thinwire.errors import InputError
from thinwire.vision.readers.columns import BLANK, key_of
from thinwire.vision.readers.folder import Entry, Folder

READ_AS_FINDINGS = "If an image may have several classes, give --task findings"

_WORDS = {"true": 1, "false": 0, "?": -1, "u": -1, "uncertain": -1} | dict.fromkeys(BLANK, 0)
_ANSWERS = {"yes": 1, "y": 1, "present": 1, "no": 0, "n": 0, "absent": 0}
"""Read only in columns that the user names. Mostly such words are about the patient's history."""

_NO_FINDING = ("nofinding", "nofindings", "none")
_NO_CLASS = re.compile(r"(^|[\W_])(sex|gender|k?fold)($|[\W_])|_weight$", re.I)
_MARKS = ("|", ";")
_RARE = 0.02
"""Up to this share of images with several classes, a table is taken for one of single classes."""


def is_no_finding(name: str) -> bool:
    """Whether a class says only that there is nothing to find."""
    return key_of(name) in _NO_FINDING


def holds_flags(name: str, cells: Iterable[str]) -> bool:
    """Whether a column says of one class if it is present.

    Other numbers speak against that more than stray text does, which only spoils its own rows.
    """
    counts = Counter(cell for cell in cells if cell.lower() not in BLANK)
    if not any(_flag(cell) in (0, 1) for cell in counts):
        return False
    others = [cell for cell in counts if _flag(cell) is None]
    numbers = sum(counts[cell] for cell in others if is_number(cell))
    known = counts.total() - sum(counts[cell] for cell in others)
    return not _NO_CLASS.search(name) and known > 9 * numbers and 2 * known >= counts.total()


def is_present(cell: str) -> bool:
    """Whether the cell of a class's column marks that class."""
    return _flag(cell) == 1


def holds_answers(cells: Iterable[str]) -> bool:
    """Whether a column holds nothing but yes and no."""
    words = {cell.lower() for cell in cells} - _WORDS.keys()
    return bool(words) and words <= _ANSWERS.keys()


class Flags:
    """Reads the rows of a table that has a column for each class.

    A blank is absent, as in CheXpert, and -1 is uncertain. In a table of nothing but 1 and -1, as
    CelebA's, -1 is absent. If blanks fill only whole rows, those rows are not labelled.
    """

    def __init__(self, columns: dict[int, str], rows: Sequence[Row], answers: bool = False):
        self._columns = columns
        self._answers = _ANSWERS if answers else {}
        forms = {tuple(row.at(i).lower() for i in columns) for row in rows}
        filled = {cell for form in forms if not set(form) <= set(BLANK) for cell in form}
        self._sparse = bool(filled & set(BLANK))
        self._signs = all(re.fullmatch(r"[-+]?1([.,]0+)?", cell) for cell in filled)

    def blank(self, row: Row) -> bool:
        """Whether a row has no value at all."""
        return all(row.at(i).lower() in BLANK for i in self._columns)

    def read(self, row: Row) -> tuple[tuple[str, ...] | None, tuple[str, ...]]:
        """The classes that are present, or None if the row isn't labelled; and the uncertain."""
        if not self._sparse and self.blank(row):
            return None, ()
        cells = {name: row.at(i).lower() for i, name in self._columns.items()}
        flags = {name: self._answers.get(cell, _flag(cell)) for name, cell in cells.items()}
        if unread := [name for name, flag in flags.items() if flag is None]:
            raise InputError(
                f"expected 1, 0, -1 or nothing in the column {unread[0]!r}: {row.text}"
            )
        uncertain = () if self._signs else tuple(name for name, x in flags.items() if x == -1)
        return tuple(name for name, flag in flags.items() if flag == 1), uncertain


@lru_cache(maxsize=256)
def _flag(cell: str) -> int | None:
    try:
        value = float(cell.replace(",", ".").replace("−", "-"))
    except ValueError:
        value = None
    return int(value) if value is not None and value in (1, 0, -1) else _WORDS.get(cell.lower())


def separator_of(cells: Collection[str], careful: bool = True) -> str:
    """What divides the classes in a column with these distinct cells; "" if each is one class.

    Commas and spaces also occur within names. They divide only if few parts make many cells, and
    the parts behave as classes do: they also stand alone, or combine very freely. If `careful`,
    a few names such as AK/SCC stay classes, and so do grades such as 3+4.
    """
    if any(cell.startswith("[") and "," in cell and "{" not in cell for cell in cells):
        return ","
    for mark in _MARKS:
        if any(mark in cell.strip(mark) for cell in cells if not cell.startswith(("[", "{"))):
            return mark
    for mark in (",", "+", "/", " "):
        lists = [listed(cell, mark) for cell in cells if not cell.startswith(("[", "{"))]
        parts, alone = {p for own in lists for p in own}, {own[0] for own in lists if len(own) == 1}
        mixed = [own for own in lists if own[1:]]
        composed = 2 * sum(alone.issuperset(own) for own in mixed) > len(mixed)
        free = len(lists) >= 3 * len(parts) and len(set(map(len, lists))) > 2
        if careful and mark in "+/":
            grades = all(part[-1].isdigit() for own in mixed for part in own)
            if len(mixed) < 3 or (grades and all(own[-1].isdigit() for own in mixed)):
                continue
        if mixed and (free or (composed and (mark != " " or len(mixed) > 1))):
            return mark
    return ""


def plainly_several(cell: str, separator: str) -> bool:
    """Whether a cell lists several classes, and can't be the name of one."""
    return (separator in _MARKS or cell.startswith("[")) and len(listed(cell, separator)) > 1


def listed(cell: str, separator: str) -> tuple[str, ...]:
    """The findings that a cell names.

    >>> listed("Mass| Edema", "|"), listed("['a', 'b']", ","), listed("No Finding", " ")
    (('Mass', 'Edema'), ('a', 'b'), ())
    """
    if is_no_finding(cell):
        return ()
    if not separator:
        return (cell,)
    inner = cell[1:-1] if (cell[:1], cell[-1:]) == ("[", "]") else cell
    names = (name.strip("'\" ") for name in inner.split(separator))
    return tuple(dict.fromkeys(name for name in names if name and not is_no_finding(name)))


def settle(folder: Folder, entries: list[Entry], conflicts: list[Entry]) -> list[Entry]:
    """Decide whether the tables' images have one class each, or findings.

    `conflicts` are the images to which several rows of one table give different classes.
    """
    stated = [entry for entry in entries if entry.record.findings is not None]
    several = [e for e in stated if len(e.record.findings or ()) > 1 or e.record.uncertain]
    several = [e for e in several if e.record.label is None or len(e.record.findings or ()) > 1]
    if len(several) <= _RARE * len(stated):
        for record, source, _ in several:
            if record.label is None:
                folder.flaw(source, problem := "has several classes, or an uncertain one")
                cause = f"{source}: {problem}"
                folder.fail(record.path, ["classification"], cause, READ_AS_FINDINGS)
        return entries + (conflicts if conflicts[1:] else [])
    folder.findings_table = folder.relative(several[0].source.rpartition(":")[0])
    folder.notes.append(
        f"Images with several findings or an uncertain one: {len(several):,} of {len(stated):,}. "
        "A blank counts as absent, and an uncertain finding counts in neither loss nor score."
    )
    if all(entry.record.label for entry in several):  # the whole cells may be classes after all
        return entries + conflicts
    return [e._replace(record=replace(e.record, label=None)) for e in entries + conflicts]

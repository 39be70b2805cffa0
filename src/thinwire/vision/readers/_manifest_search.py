"""Which table is the manifest.

Other tools call their tables manifests too, and those are read like any table. One that thinwire
wrote never is: the old label files lie beside it, and up to version 0.7 it had copies of their
columns, so a guess would undo its corrections.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from thinwire._base.system.names import slashed
from thinwire._base.tables import Row, Sheet, cell_text, read_sheet
from thinwire.errors import InputError
from thinwire.vision._rules import Rules
from thinwire.vision.readers import account
from thinwire.vision.readers._encoding import encoding_notes
from thinwire.vision.readers._manifest import (
    COLUMNS,
    FURTHER_COLUMNS,
    TASK_COLUMNS,
    existing,
    positions,
)
from thinwire.vision.readers._workbooks import read_workbook
from thinwire.vision.readers.columns import Chosen, key_of, roles_of
from thinwire.vision.readers.documents import MAX_LABEL_FILE
from thinwire.vision.readers.folder import SPLITS, Folder
from thinwire.vision.readers.table import has_box_columns

_ENDINGS = (".csv", ".tsv", ".xlsx")
_OTHER_ENDINGS = (".xls", ".xlsm", ".xlsb", ".ods", ".numbers", ".txt", ".tab")
"""What else a spreadsheet may save a manifest as."""

_TABLE = re.compile(r"\.([ct]sv|tab|xls[xmb]?|ods|numbers)$|manifest[^/]*$", re.I)
_TITLE_ROWS = 10
_NOT_GUESSED = (
    "Nothing is guessed about a manifest, so that no correction is lost. Restore the column's "
    "name, or name it with --image, --label or --group. A column that you don't need may be empty"
)


class ManifestError(InputError):
    """A manifest is there but can't be used, so writing another is not the way on."""


def mark_of(file: Path) -> Path:
    """The empty, hidden file that says, after any edit, that thinwire wrote this table."""
    return file.with_name(f".{file.name}.thinwire")


def find_manifest(place: Path, chosen: Chosen, notes: list[str], rules: int) -> Sheet | None:
    """The manifest that `place` is, or has at its top. Its first row is its header.

    Args:
        place: a file or a folder.
        chosen: the columns that the user has named.
        notes: get the manifest's unused sheets, or why a table that is called so is none.
        rules: see `RULES`.
    """
    files = [
        file
        for file in (sorted(place.glob("*")) if place.is_dir() else [place])
        if file.suffix.lower() in _ENDINGS
        and not file.name.startswith((".", "~$"))
        and file.is_file()
    ]
    declared = [file for file in files if _is_declared(file, place)]
    sheets = _manifests(declared, place, chosen, notes, rules)
    if Rules(rules).guards_edited_manifests and not sheets:
        edited = [file for file in files if file not in declared and _is_ours(file)]
        sheets = _manifests(edited, place, chosen, notes, rules)
    if sheets[1:]:
        names = account.some([os.path.basename(sheet.name) for sheet, _ in sheets])
        raise InputError(f"{place} has several manifests: {names}. Give the path of one")
    if not sheets:
        return None
    sheet, notes[:] = sheets[0]
    return sheet


def refuse_unread_manifests(folder: Folder) -> None:
    """Raise `ManifestError` for a manifest among the files that the layout is guessed from."""
    for file in folder.files(*_ENDINGS):
        if _is_ours(Path(file)):
            raise ManifestError(
                f"{file} is a manifest, but not at the top of {folder.root}. Give its path, or "
                "move it out of that folder"
            )
    for file in map(Path, folder.files(*_OTHER_ENDINGS)):
        if file.suffix.lower() in (".txt", ".tab"):
            saved = "manifest" in file.stem.lower() and _is_ours(file)
        else:
            marks = (mark_of(file.with_suffix(ending)) for ending in _ENDINGS)
            saved = file.stem.lower() == "manifest" or any(mark.exists() for mark in marks)
        if saved:
            raise ManifestError(
                f"{file} seems to be a manifest, in a format that is not read. Save it as .csv or "
                ".xlsx, or move it out of the folder"
            )


def note_other_tables(folder: Folder, manifest: Sheet) -> None:
    """Name the tables beside a manifest, the newest first, since one may be a corrected copy."""
    changed = {}
    for file in folder.others or sorted(map(slashed, folder.root.glob("*"))):
        hidden = os.path.basename(file).startswith((".", "~$"))
        if _TABLE.search(file) and not hidden and os.path.isfile(file) and file != manifest.name:
            changed[folder.relative(file)] = os.path.getmtime(file)
    if names := sorted(changed, key=changed.__getitem__, reverse=True):
        folder.notes.append(
            f"Only {folder.relative(manifest.name)} is read. Tables that are not used: "
            f"{account.some(names, 12)}."
        )


def _is_workbook(file: Path) -> bool:
    return file.suffix.lower() == ".xlsx"


def _is_declared(file: Path, place: Path) -> bool:
    if "manifest" in file.stem.lower():
        return True
    return file == place if _is_workbook(file) else {*COLUMNS} in _columns_at_top(file)


def _is_ours(file: Path) -> bool:
    """Whether thinwire wrote a table. A copy, or one of version 0.6, is known by its columns."""
    return mark_of(file).exists() or any(
        len(columns) >= len(COLUMNS) - 1 or {"findings", "mask", "boxes"} <= columns
        for columns in _columns_at_top(file)
    )


def _columns_at_top(file: Path) -> list[set[str]]:
    """Which of `COLUMNS` each of the first rows has."""
    lines = []
    if _is_workbook(file):
        with suppress(InputError):
            sheet, _, others = read_workbook(slashed(file), merged=False, max_rows=_TITLE_ROWS)
            tops = (rows[:_TITLE_ROWS] for rows in (sheet.rows, *others.values()))
            lines = [",".join(row.cells) for rows in tops for row in rows]
    else:
        lines = account.ends(str(file)).splitlines()[:_TITLE_ROWS]
    return [{*COLUMNS} & {*re.findall(r"[a-z_]+", line.lower())} for line in lines]


def _manifests(
    files: Sequence[Path], place: Path, chosen: Chosen, notes: list[str], rules: int
) -> list[tuple[Sheet, list[str]]]:
    """Those of the files that have a manifest's form, each with the notes on its reading."""
    manifests = []
    strict = Rules(rules).guards_edited_manifests
    for file in files:
        # An error here is final: guessing beside a damaged manifest would drop its corrections.
        sheet, own_notes = _read(file, strict)
        table = None
        try:
            table = _from_header(sheet, chosen)
            _check_form(table, chosen)
            if strict:
                _check_names_in_place(table, chosen)
        except InputError as error:
            # No other reader could use a workbook's rows.
            edited = table and (_is_workbook(file) or _has_copied_column(table))
            edited = edited or (
                table and Rules(rules).guards_renamed_labels and _has_renamed_label(table, chosen)
            )
            if strict and (edited or not sheet.rows or _is_ours(file)):
                raise ManifestError("\n".join([f"{error}. {_NOT_GUESSED}", *own_notes])) from None
            if _is_workbook(file) and file == place:
                raise
            notes.append(f"{error}. So it is no manifest, and the layout is guessed.")
        else:
            manifests.append((table, own_notes))
    return manifests


def _read(file: Path, strict: bool) -> tuple[Sheet, list[str]]:
    if _is_workbook(file):
        sheet, title, others = read_workbook(slashed(file), merged=strict)
        names = account.some(list(map(repr, others)), 12)
        note = f"{file.name}: only the sheet {title!r} is read. Sheets that are not used: {names}."
        return sheet, [note] if others else []
    sheet = read_sheet(slashed(file), words=True, limit=MAX_LABEL_FILE)
    rows = [Row(row.line, [*map(cell_text, row.cells)]) for row in sheet.rows]
    return replace(sheet, rows=rows), encoding_notes(sheet)


def _from_header(sheet: Sheet, chosen: Chosen) -> Sheet:
    for top, row in enumerate(sheet.rows[:_TITLE_ROWS]):
        if "image" in positions(row.cells, chosen):
            return replace(sheet, rows=sheet.rows[top:])
    where = "the first sheet of " * sheet.name.lower().endswith(".xlsx")
    raise InputError(
        f"{where}{os.path.basename(sheet.name)} has no column {chosen.image or 'image'!r}"
    )


def _check_form(sheet: Sheet, chosen: Chosen) -> None:
    """Read as a manifest, a table of another form would lose columns."""
    header = sheet.rows[0].cells
    at = positions(header, chosen)
    name = os.path.basename(sheet.name)
    if {*COLUMNS} <= set(map(key_of, header)):
        return
    for role, i in roles_of(header, chosen).items():
        column = {"client": "site", "lesion": "patient"}.get(role, role)
        if column not in at:
            raise InputError(f"{name} has the column {header[i]!r}, but none called {column!r}")
    if "boxes" not in at and has_box_columns(header):
        raise InputError(f"{name} has columns of boxes, but none called 'boxes'")
    if not at.keys() & TASK_COLUMNS.keys():
        raise InputError(f"{name} has none of the columns {', '.join(TASK_COLUMNS)}")
    if not any(existing(sheet, row.at(at["image"])) for row in sheet.rows[1:]):
        raise InputError(f"{name} gives no image's whole path, counted from its own folder")


def _check_names_in_place(sheet: Sheet, chosen: Chosen) -> None:
    """Among columns that are in the writer's order, one with an unknown name was renamed."""
    header = sheet.rows[0].cells
    at = positions(header, chosen)
    in_place = [i for i, column in enumerate(COLUMNS) if at.get(column) == i]
    if len(in_place) < 5:
        return
    known = set(map(key_of, (*COLUMNS, *FURTHER_COLUMNS)))
    for i, (column, name) in enumerate(zip(COLUMNS, header, strict=False)):
        if column in at or i in at.values() or key_of(name) in known:
            continue
        cells = {row.at(i).lower() for row in sheet.rows[1:]} - {""}
        # After the last of them, the copied columns move up if some are deleted.
        if cells and (i < in_place[-1] or (column == "split" and cells <= SPLITS.keys())):
            raise InputError(
                f"{os.path.basename(sheet.name)} has the column {name!r} in place of {column!r}"
            )


def _has_renamed_label(sheet: Sheet, chosen: Chosen) -> bool:
    """Whether the writer's columns stand around one that no reader would take for the labels."""
    keys = list(map(key_of, sheet.rows[0].cells))
    in_place = [*keys[:1], *keys[2:5]] == ["image", "patient", "site", "split"]
    return in_place and not roles_of(keys[1:2], chosen)


def _has_copied_column(sheet: Sheet) -> bool:
    """Whether a column such as dx mostly repeats an earlier one, as those of 0.7 do."""
    header = sheet.rows[0].cells
    rows = sheet.rows[1 :: max(1, len(sheet.rows) // 200)]
    if not any(existing(sheet, row.at(0)) for row in rows):
        return False
    for later, name in enumerate(header):
        if roles_of([name], Chosen()) and len({row.at(later) for row in rows}) > 1:
            for earlier in range(min(later, len(COLUMNS))):
                equal = sum(row.at(earlier) == row.at(later) != "" for row in rows)
                if 3 * equal > 2 * len(rows):
                    return True
    return False

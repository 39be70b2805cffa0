"""A manifest: one table that says all about the images, so that nothing is guessed.

docs/reference/manifest.md defines it, and `vision/_manifest_writer.py` writes it.
"""

from __future__ import annotations

import os
import re
import unicodedata
from collections.abc import Sequence
from dataclasses import replace

from thinwire._base.system.names import slashed
from thinwire._base.tables import Row, Sheet
from thinwire.errors import InputError, nearest
from thinwire.vision.decode import COLOUR
from thinwire.vision.images import IGNORE, Box, Mask, Record
from thinwire.vision.readers import account
from thinwire.vision.readers._manifest_copies import compare_copies
from thinwire.vision.readers.columns import (
    BLANK,
    FOLDER,
    Chosen,
    Kind,
    column_name,
    key_of,
    roles_of,
)
from thinwire.vision.readers.findings import holds_flags, listed
from thinwire.vision.readers.folder import SPLITS, Entry, Folder, is_picture
from thinwire.vision.readers.masks import colour_value
from thinwire.vision.readers.table import joined

COLUMNS = ("image", "label", "findings", "mask", "boxes", "patient", "site", "split")
FURTHER_COLUMNS = ("uncertain", "crowds", "finding_classes", "box_classes", "mask_classes")
NOTHING = "none"
IGNORED = "ignore"
LITERAL = "'"
"""In front of a cell, it makes the rest plain text, as in a spreadsheet."""

TASK_COLUMNS = {
    "label": "classification",
    "findings": "findings",
    "mask": "segmentation",
    "boxes": "detection",
}


def positions(header: Sequence[str], chosen: Chosen) -> dict[str, int]:
    """Where a header has each of a manifest's columns."""
    keys = list(map(key_of, header))
    given = {"image": chosen.image, "label": chosen.label, "patient": chosen.group}
    given["site"] = chosen.client
    if chosen.is_pattern(header):
        del given["patient"]
    wanted = {name: key_of(given.get(name) or name) for name in (*COLUMNS, *FURTHER_COLUMNS)}
    return {name: keys.index(key) for name, key in wanted.items() if key in keys}


def existing(sheet: Sheet, cell: str) -> str | None:
    """The file that a cell names, which may have been written on another system."""
    forms = (unicodedata.normalize(form, cell.replace("\\", "/")) for form in ("NFC", "NFD"))
    for name in (cell, *forms):
        path = os.path.normpath(os.path.join(os.path.dirname(sheet.name), name))
        if os.path.isfile(path):
            return slashed(path)
    return None


class Manifest:
    """Reads a sheet of `find_manifest`. What it lists of classes goes to the folder."""

    def __init__(self, folder: Folder, sheet: Sheet):
        self._folder = folder
        self._sheet = sheet
        self._header = sheet.rows[0].cells
        self._rows = [row for row in sheet.rows[1:] if row.cells != self._header]
        self._at = positions(self._header, folder.chosen)
        if folder.rules.joins_all_ids and "lesion" in (
            roles := roles_of(self._header, folder.chosen)
        ):
            cells = {row.at(roles["lesion"]) for row in self._rows} - {""}
            # A column that is just called lesion may also hold a finding, or the lesion's type.
            numbered = all(re.search(r"\d", cell) for cell in cells if cell.lower() not in BLANK)
            named = key_of(self._header[roles["lesion"]]) == "lesionid"
            if named or (numbered and not holds_flags("", cells)):
                self._at["lesion"] = roles["lesion"]
        keys = list(map(key_of, self._header))
        if (
            folder.rules.tells_lesions_from_patients
            and folder.chosen.group is None
            and "lesionid" in keys
        ):
            self._at["lesion"] = keys.index("lesionid")
        self._lesions_as_patients = (
            self._find_lesions_as_patients() if folder.rules.tells_lesions_from_patients else set()
        )

    def entries(self) -> list[Entry]:
        """One for each labelled image. A row that can't be read is a flaw, and counts as a loss."""
        folder = self._folder
        self._check_columns()
        compare_copies(folder, self._sheet.name, self._header, self._rows, self._at)
        self._read_class_lists()
        rows: dict[str, list[Entry]] = {}
        for row in self._rows:
            source = f"{self._sheet.name}:{row.line}"
            tasks = [task for column, task in TASK_COLUMNS.items() if self._cell(row, column)]
            try:
                record = self._record(row)
            except InputError as error:
                name = self._cell(row, "image")
                image = existing(self._sheet, name) or name or source
                self._lose(image, tasks, source, str(error).removeprefix(f"{source}: "))
            else:
                rows.setdefault(record.path, []).append(Entry(record, source))
                self._add_ids(record, row)
        folder.pictures = list(dict.fromkeys([*folder.pictures, *rows]))
        entries = [entry for path in sorted(rows) if (entry := self._joined(rows[path]))]
        records = [entry.record for entry in entries]
        folder.masks = [r.mask.path for r in records if r.mask and r.mask.path]
        if any(record.findings is not None for record in records):
            if not any(record.label for record in records):
                folder.findings_table = folder.relative(self._sheet.name)
            return entries
        # A site whose images each have one finding can then train with sites that have several.
        return [
            e._replace(record=replace(e.record, findings=listed(e.record.label, "")))
            if e.record.label
            else e
            for e in entries
        ]

    def name_mask_values(self, records: list[Record]) -> tuple[str, ...]:
        """Fill in the class index of each mask's values, and return the class names."""
        masks = {i: record.mask for i, record in enumerate(records) if record.mask}
        if not masks:
            return ()
        stated = self._numbered("mask_classes")
        pairs = stated or [(1, "object"), (255, "object")]
        if all(value != 0 for value, _ in pairs):
            pairs = [(0, "background"), *pairs]
        names = [name for _, name in pairs if name != IGNORED]
        background = "background" if "background" in names else dict(pairs)[0]
        classes = tuple(sorted(dict.fromkeys(names), key=lambda name: name != background))
        if len(classes) > IGNORE:
            raise InputError(f"{self._sheet.name}: more than the limit of {IGNORE} mask classes")
        index = {v: IGNORE if name == IGNORED else classes.index(name) for v, name in pairs}
        for i, mask in masks.items():
            unnamed = sorted(mask.index.keys() - index.keys()) if mask.path else []
            if unnamed or (not stated and {1, 255} <= mask.index.keys()):
                raise InputError(
                    f"{mask.path} has the value {value_text([*unnamed, 255][0])}. Say what it "
                    "means in the column mask_classes, as in 0=background|1=mole|255=ignore"
                )
            own = {value: index[value] if mask.path else 0 for value in mask.index}
            records[i] = replace(records[i], mask=replace(mask, index=own))
        return classes

    def _check_columns(self) -> None:
        folder, file = self._folder, self._sheet.name
        chosen = folder.chosen
        if chosen.masks is not None or FOLDER in (chosen.label, chosen.group):
            raise InputError(
                f"{file} is a manifest, so --masks, --label {FOLDER} and --group {FOLDER} have no "
                "effect. Leave the option out, or move the manifest away"
            )
        group = None if chosen.is_pattern(self._header) else chosen.group
        for column, name in (("label", chosen.label), ("patient", group)):
            if name and column not in self._at:
                raise InputError(f"{file} has no column {name!r}; {nearest(name, self._header)}")
        keys = list(map(key_of, self._header))
        for column, i in self._at.items():
            if keys.count(keys[i]) > 1:
                raise InputError(f"{file} has the column {column!r} twice")
        folder.used.add(file)
        folder.columns.update(dict.fromkeys(self._header))
        for column, i in self._at.items():
            folder.use_column(self._header[i], column)
        if unused := [n for i, n in enumerate(self._header) if n and i not in self._at.values()]:
            names = account.some(unused, 60)
            folder.notes.append(f"{folder.relative(file)}: columns that are not used: {names}.")

    def _read_class_lists(self) -> None:
        self._folder.finding_columns = self._listed("finding_classes")
        for place, (number, name) in enumerate(self._numbered("box_classes")):
            self._folder.category_ids[name] = place if number is None else number

    def _cell(self, row: Row, column: str) -> str:
        cell = row.at(self._at[column]) if column in self._at else ""
        if cell.lower() in BLANK:
            return ""
        # pandas writes 3.0 for 3 in a column that has blanks.
        return re.sub(r"^(\d+)\.0$", r"\1", cell).removeprefix(LITERAL)

    def _listed(self, column: str) -> list[str]:
        cells = dict.fromkeys(self._cell(row, column) for row in self._rows)
        return list(dict.fromkeys(part for cell in cells for part in _parts(cell)))

    def _numbered(self, column: str) -> list[tuple[int | None, str]]:
        pairs: list[tuple[int | None, str]] = []
        names: dict[int, str] = {}
        for part in self._listed(column):
            if not (match := re.fullmatch(r"(?:(-?\d{1,18})|#([0-9a-fA-F]{6})) *= *(.+)", part)):
                pairs.append((None, part))
                continue
            value = int(match[1]) if match[1] else colour_value(bytes.fromhex(match[2]))
            if names.setdefault(value, match[3]) != match[3] and column == "mask_classes":
                raise InputError(
                    f"{self._sheet.name}: {column} calls {value_text(value)} both "
                    f"{names[value]!r} and {match[3]!r}"
                )
            pairs.append((value, match[3]))
        return pairs

    def _file(self, row: Row, column: str) -> str:
        cell = self._cell(row, column)
        if not (path := existing(self._sheet, cell)) or not is_picture(path):
            raise InputError(f"{column} {cell!r} not found; paths begin at the manifest's folder")
        return path

    def _record(self, row: Row) -> Record:
        if len(row.cells) > len(self._header):
            raise InputError("the row has more cells than the header")
        path = self._file(row, "image")
        split = self._cell(row, "split").lower()
        if split and split not in SPLITS:
            raise InputError(f"split {split!r} is not train, val or test")
        mask = None
        if cell := self._cell(row, "mask"):
            mask = Mask() if cell.lower() == NOTHING else Mask(self._file(row, "mask"))
        boxes = [self._box(row, text, False) for text in _parts(self._cell(row, "boxes"))]
        boxes += [self._box(row, text, True) for text in _parts(self._cell(row, "crowds"))]
        findings = self._cell(row, "findings")
        cells = (cell.removeprefix(LITERAL) for cell in row.cells)
        return Record(
            path,
            label=self._cell(row, "label") or None,
            split=SPLITS.get(split),
            group=self._cell(row, "patient") or None,
            client=self._cell(row, "site") or None,
            mask=mask,
            boxes=tuple(boxes) if boxes or self._cell(row, "boxes") else None,
            columns=dict(zip(map(column_name, self._header), cells, strict=False)),
            findings=tuple(_parts(findings)) if findings else None,
            uncertain=tuple(_parts(self._cell(row, "uncertain"))),
        )

    def _find_lesions_as_patients(self) -> set[str]:
        """Up to version 0.7, an image without a patient had its lesion written in that column."""
        pairs = {(self._cell(row, "patient"), self._cell(row, "lesion")) for row in self._rows}
        repeated = {patient for patient, lesion in pairs if patient and patient == lesion}
        repeated -= {name for pair in pairs if pair[0] != pair[1] for name in pair}
        # Among many numbers, a patient's and a lesion's may be equal by chance.
        return repeated if 2 * len(repeated) > len({patient for patient, _ in pairs}) else set()

    def _add_ids(self, record: Record, row: Row) -> None:
        ids = self._folder.ids[record.path]
        lesion = self._cell(row, "lesion")
        for column in ("patient", "lesion"):
            if column in self._at and row.at(self._at[column]).startswith(LITERAL):
                self._folder.literal_ids.add(self._cell(row, column))
        if record.group in self._lesions_as_patients:
            ids.append((Kind.LESION, lesion))
            return
        if record.group:
            ids.append((Kind.PATIENT if record.patient else Kind.COPIES, record.group))
        if lesion:
            ids.append((Kind.LESION, lesion))
        if lesion and record.patient:
            self._folder.lesions_of_patients.add((lesion, record.patient))

    def _box(self, row: Row, text: str, crowd: bool) -> Box:
        words = text.split(maxsplit=4)
        if not words[3:] or not all(re.fullmatch(r"-?\d+(\.\d*)?", word) for word in words[:4]):
            raise InputError(f"the box {text[:60]!r} is not written as x0 y0 x1 y1 class")
        x0, y0, x1, y1 = map(float, words[:4])
        if max(x1, y1) <= 1:
            raise InputError(f"the box {text[:60]!r} is not in pixels")
        label = words[4] if words[4:] else self._cell(row, "label") or "object"
        if (known := self._folder.category_ids) and label not in known:
            raise InputError(f"box_classes lacks {label!r}; {nearest(label, known)}")
        return Box(x0, y0, x1, y1, label, crowd)

    def _joined(self, rows: list[Entry]) -> Entry | None:
        """An image's rows add up their boxes and findings, and must agree in all else."""
        record = joined([row.record for row in rows])
        tasks = list(filter(record.serves, TASK_COLUMNS.values()))
        fields = {"label": "label", "split": "split", "patient": "group", "site": "client"}
        for column, field in (fields | {"mask": "mask"}).items() if rows[1:] else ():
            if len({getattr(row.record, field) for row in rows} - {None}) > 1:
                problem = f"another row gives this image another {column}"
                self._lose(record.path, tasks, rows[-1].source, problem)
                return None
        outside = not record.path.startswith(slashed(os.path.join(self._folder.root, "")))
        return Entry(replace(record, outside=outside), rows[0].source) if tasks else None

    def _lose(self, image: str, tasks: Sequence[str], source: str, problem: str) -> None:
        self._folder.flaw(source, problem, skipped=True)
        self._folder.fail(image, tasks, f"{source}: {problem}", "Correct such rows")


def value_text(value: int) -> str:
    """A mask's value as mask_classes has it: a number, or a colour."""
    return f"#{value - COLOUR:06x}" if value >= COLOUR else str(value)


def _parts(cell: str) -> list[str]:
    parts = [] if cell.lower() == NOTHING else cell.split("|")
    return [part.strip() for part in parts if part.strip()]

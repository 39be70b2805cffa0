"""Tables with a row for each image or box. Several tables are joined by image."""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, NamedTuple

from thinwire._base.system.shell import quote
from thinwire._base.tables import Row, Sheet, is_number, read_sheet
from thinwire.errors import InputError
from thinwire.vision.images import TASKS, Box, Mask, Record
from thinwire.vision.readers import findings
from thinwire.vision.readers._encoding import encoding_notes
from thinwire.vision.readers._sample_submissions import (
    Outline,
    is_called_submission,
    pass_over_submission,
    tables_of_placeholders,
)
from thinwire.vision.readers.account import some
from thinwire.vision.readers.columns import (
    BLANK,
    FOLDER,
    IMAGE_KEYS,
    Kind,
    column_name,
    key_of,
    kind_of,
    roles_of,
)
from thinwire.vision.readers.documents import MAX_LABEL_FILE
from thinwire.vision.readers.folder import (
    HEALTHY,
    MAX_COLUMNS,
    SITE,
    Entry,
    Folder,
    Index,
    UnmatchedError,
    is_picture,
    own_folders,
    split_in,
    stem,
)
from thinwire.vision.readers.jsonl import read_lines
from thinwire.vision.readers.names import tidy

_BOXES = {
    "x0 y0 x1 y1": "corners",
    "xmin ymin xmax ymax": "corners",
    "x1 y1 x2 y2": "corners",
    "left top right bottom": "corners",
    "x y w h": "left, top, width and height",
    "x y width height": "left, top, width and height",
    "box": "corners",
    "bbox": "left, top, width and height",
    "bboxx bboxy bboxwidth bboxheight": "left, top, width and height",
    "left top width height": "left, top, width and height",
    "xcenter ycenter width height": "centre and size",
    "xcenter ycenter w h": "centre and size",
    "cx cy w h": "centre and size",
    "bboxx y w h": "left, top, width and height",
}
_LISTS = ("findinglabels", "findings")
_NUMBERS = re.compile(r"[\[(\s]*+(\d[\d.]*+[\s,;()\[\]]*+){4,}+")
_FLAG = re.compile(r"[01]([.,]0+)?")
_SPLIT_FLAG = re.compile(r"is(train|training|val|valid|validation|test)")
_BOX_CLASS = re.compile(r"label|class|categ|species|kind|type$|name$")
_DESCRIPTIVE = re.compile(
    r"(^|_)(age|sex|gender|width|height|size|date|time|year|camera|device|scanner|source|license"
    r"|url|fold|anatom|localization)(_|$)"
)
"""Columns that are taken to hold no classes, so that they may stand beside class folders."""

_TECHNICAL = re.compile(
    r"(^|[\W_])(id|no|nr|number|index|unnamed|view|frontal|ap/pa|projection|position|laterality"
    r"|weight|k?fold)([\W_]|$)"
)
"""Further columns that may stand beside those of findings."""

_LIKE_A_LABEL = re.compile(
    r"diagnos|label|class|categ|target|outcome|patholog|histolog|truth|grade"
)

_SAMPLE = 1000
"""Rows by which a column is judged."""


@dataclass(frozen=True)
class _Columns:
    """How a table is read.

    Args:
        header: the names of its columns.
        at: the column of each role.
        box: the columns of a box, and `form` what they hold.
        hot: the class of each column of 0 and 1.
        separator: what divides several classes in one cell.
    """

    header: list[str]
    at: dict[str, int]
    box: list[int]
    form: str
    hot: dict[int, str]
    separator: str = ""

    @property
    def tasks(self) -> list[str]:
        classes = bool(self.hot or "label" in self.at)
        return [
            *["classification"] * classes,
            *["findings"] * (classes and not self.box),
            *["detection"] * bool(self.box),
            *["segmentation"] * ("mask" in self.at),
        ]

    @property
    def unused(self) -> list[int]:
        used = {*self.at.values(), *self.box, *self.hot}
        return [i for i, name in enumerate(self.header) if name and i not in used]


class _Table(NamedTuple):
    """A table that names images, with the rows below its header."""

    sheet: Sheet
    columns: _Columns
    rows: Sequence[Row]


def read_tables(folder: Folder) -> list[Entry]:
    """Read the tables that name images. One without labels adds its columns to the others'."""
    tables = _tables(folder)
    if folder.rules.knows_placeholders and not folder.only:
        tables = _without_placeholders(folder, tables)
    rows: dict[str, list[Entry]] = defaultdict(list)
    asked: dict[str, set[str]] = {}
    sheets = []
    for table in tables:
        with folder.reading(table.sheet.name):
            for entry in _entries(folder, table, asked):
                rows[entry.record.path].append(entry)
            if folder.rules.doubts_tables and folder.labels.get(table.sheet.name):
                sheets.append(table.sheet)
    _lose_further_pictures(folder, sheets, rows)
    entries, conflicts = [], []
    for path, own in rows.items():
        entry, conflict = _joined(own, folder.rules.reads_findings)
        files = {row.source.rpartition(":")[0] for row in own if row.record.findings is not None}
        if files and files <= asked.keys():
            known = set().union(*(asked[file] for file in files))
            if unasked := tuple(c for c in folder.finding_columns if key_of(c) not in known):
                record = replace(entry.record, uncertain=entry.record.uncertain + unasked)
                entry = entry._replace(record=record)
        if not conflict:
            entries.append(entry)
            continue
        named = [file for file in sorted(files) if "manifest" in os.path.basename(file).lower()]
        if (
            folder.rules.guards_edited_manifests and named and len(files) > 1
        ):  # its corrections would drop the images
            raise InputError(
                f"{named[0]} and another table disagree: {folder.relative(path)} is "
                f"{folder.relative(conflict)}. Give the path of the table that is right"
            )
        folder.flaw(path, conflict, skipped=True)
        remedy = findings.READ_AS_FINDINGS if len(files) == 1 else "Give one table, or --label"
        folder.fail(path, ["classification"], f"{path}: {conflict}", remedy)
        if len(files) == 1:
            conflicts.append(entry._replace(record=replace(entry.record, label=None)))
        else:
            folder.fail(
                path,
                {*filter(entry.record.serves, TASKS)} - {"classification"},
                f"{path}: {conflict}",
                remedy,
            )
    if any(len({box.label for box in entry.record.boxes or ()}) > 1 for entry in entries):
        entries = [
            e._replace(record=replace(e.record, label=None)) if e.record.findings is None else e
            for e in entries
        ]
    return findings.settle(folder, entries, conflicts)


def _tables(folder: Folder) -> list[_Table]:
    files = folder.files(".csv", ".tsv", ".tab", "/ham10000_metadata")
    files += folder.files(".jsonl", ".ndjson") if folder.rules.reads_labelme_jsonl_and_heic else []
    skipped = "^hmnist" if folder.rules.knows_placeholders else "submission|^hmnist"
    files = [file for file in files if not re.search(skipped, os.path.basename(file))]
    if folder.rules.knows_placeholders and not folder.only:
        for file in filter(is_called_submission, files):
            pass_over_submission(folder, file)
        files = [file for file in files if not is_called_submission(file)]
    tables = []
    for file in [folder.only] if folder.only else files:
        with folder.reading(file):
            if file.lower().endswith((".jsonl", ".ndjson")):
                sheet = read_lines(folder, file)
            else:
                sheet = read_sheet(file, words=True, limit=MAX_LABEL_FILE)
                folder.notes += encoding_notes(sheet)
            header, rows = _header(folder, sheet)
            if not rows and "label" in roles_of(header, folder.chosen):
                folder.unclear[file] = "has a header, but no rows"
            if folder.rules.joins_all_ids:
                _read_lesions_of_patients(folder, file, header, rows)
            if rows and (columns := _columns(folder, file, header, rows)):
                tables.append(_Table(sheet, columns, rows))
    return tables


def _without_placeholders(folder: Folder, tables: Sequence[_Table]) -> list[_Table]:
    outlines = []
    for table in tables:
        columns = table.columns
        places = [columns.at[role] for role in ("label", "mask") if role in columns.at]
        places += [*columns.hot, *columns.box]
        labels = (tuple(row.at(i) for i in places) for row in table.rows)
        answers = Counter(cells for cells in labels if any(c.lower() not in BLANK for c in cells))
        outlines.append(Outline(table.sheet.name, answers, cache(partial(_splits, folder, table))))
    reasons = tables_of_placeholders(folder, outlines)
    folder.passed_over |= reasons
    folder.used.update(reasons)
    return [table for table in tables if table.sheet.name not in folder.passed_over]


def _splits(folder: Folder, table: _Table) -> dict[str, str | None]:
    file, at = table.sheet.name, table.columns.at
    splits = {}
    for row in table.rows:
        named = split_in(row.at(at["split"])) if "split" in at else None
        for path in folder.index.matches(row.at(at["image"]), file)[:1]:
            splits[path] = named or folder.split_of(path, file)
    return splits


def read_further_ids(folder: Folder) -> None:
    """Take the patients and lesions from the tables that a named label file or layout replaces."""
    for file in folder.files(".csv", ".tsv", ".tab", "/ham10000_metadata"):
        if file == folder.only or file in folder.used:
            continue
        try:
            header, rows = _header(folder, read_sheet(file, words=True, limit=MAX_LABEL_FILE))
        except InputError:
            continue  # the output names it as unused
        at = roles_of(header, folder.chosen)
        if not rows or not (kinds := _kinds_of_ids(folder, header, at)):
            continue
        _read_lesions_of_patients(folder, file, header, rows)
        column = _image_column(folder, file, list(map(key_of, header)), at, rows)
        for row in rows if column >= 0 else ():
            if len(paths := folder.index.matches(row.at(column), file)) == 1:
                cells = ((kind, row.at(at[role])) for role, kind in kinds.items())
                folder.ids[paths[0]] += [pair for pair in cells if pair[1].lower() not in BLANK]
                folder.used.add(file)
        if file in folder.used:
            names = [header[at[role]] for role in kinds]
            folder.columns.update(dict.fromkeys(names))
            folder.notes.append(f"{folder.relative(file)}: only the ids in {some(names)} are read.")


def _kinds_of_ids(folder: Folder, header: Sequence[str], at: Mapping[str, int]) -> dict[str, Kind]:
    roles = (role for role in ("patient", "lesion") if role in at)
    return {role: kind_of(role, header[at[role]], folder.chosen) for role in roles}


def _lose_further_pictures(
    folder: Folder, sheets: Sequence[Sheet], rows: Mapping[str, list[Entry]]
) -> None:
    """A picture that has no row, but is named in a labelled one, counts as lost."""
    records = {entry.source: entry.record for own in rows.values() for entry in own}
    left = {*folder.images} - rows.keys() - {r.mask.path for r in records.values() if r.mask}
    stems = set(map(stem, left))
    for file, row in ((sheet.name, row) for sheet in sheets if left for row in sheet.rows):
        source = f"{file}:{row.line}"
        if not (record := records.get(source)):
            continue
        parts = (part.strip() for cell in row.cells for part in re.split(r"""[,;|'"]""", cell))
        for name in dict.fromkeys([*row.cells, *parts]):
            if stem(name) not in stems or is_number(name):
                continue
            if left.issuperset(paths := folder.index.matches(name, file)):
                cause = f"{source}: the row also names {name!r}, but only one image a row is read"
                tasks = filter(record.serves, TASKS)
                folder.fail(paths[0], tasks, cause, "Give each image a row of its own")


def _entries(folder: Folder, table: _Table, asked: dict[str, set[str]]) -> Iterator[Entry]:
    """An entry for each row. `asked` gets the columns of a table that has one for each class."""
    sheet, columns, rows = table
    file, header = sheet.name, columns.header
    at, tasks = columns.at, columns.tasks
    labelled, labels = bool(tasks), _Labels(sheet, columns, rows, folder)
    images = (row.at(at["image"]) for row in rows)
    if key_of(header[at["image"]]) in ("id", "name") and not any(
        is_picture(name) or folder.index.matches(name, file) for name in images
    ):
        tasks = []  # it may list the classes, and then no image is lost with its rows
    pictures = (folder.masks or folder.pictures) if "mask" in at else []
    masks = Index(pictures, decimals=folder.rules.matches_decimal_names)
    names = list(map(column_name, header))
    depth = 3 if folder.rules.reads_nested_folders else 1
    parents = {pair for row in rows for pair in enumerate(_parents(row.at(at["image"]), depth))}
    patients = {}
    if "patient" in at and "lesion" in at:
        pairs = ((row.at(at["lesion"]), row.at(at["patient"])) for row in rows)
        patients = {lesion: who for lesion, who in pairs if who.lower() not in BLANK}
    kinds = _kinds_of_ids(folder, header, at)
    for row in rows:
        if not labelled and not folder.index.matches(row.at(at["image"]), file):
            continue
        source, name = f"{file}:{row.line}", row.at(at["image"])
        with folder.reading(source, name, tasks if name else ()):
            cells = {role: row.at(i) for role, i in at.items() if row.at(i).lower() not in BLANK}
            path = folder.index.find(name, file)
            # A missing p2/1.png must not find p1/1.png.
            places = zip(_parents(name, depth), _parents(path, depth), strict=False)
            if any(named != own and (i, own) in parents for i, (named, own) in enumerate(places)):
                raise UnmatchedError(f"image {name!r} not found")
            label, present, uncertain = labels.classes(row)
            split = _split(cells["split"], header[at["split"]]) if "split" in cells else None
            lesion, mask, boxes = cells.get("lesion"), None, None
            group = cells.get("patient") or (lesion and patients.get(lesion, lesion))
            with folder.reading(source, path, ["segmentation"], skipped=False):
                mask = Mask(masks.find(cells["mask"], file)) if "mask" in cells else None
            with folder.reading(source, path, ["detection"], skipped=False):
                boxes = labels.boxes(row, label)
            if labelled and not split:
                in_class = os.path.basename(os.path.dirname(path)) == label
                split = folder.split_of(os.path.dirname(path) if in_class else path, file)
            elif folder.rules.reads_splits_of_label_files and not split:
                split = folder.split_in(os.path.basename(file))
            own = dict(zip(names, row.cells, strict=False))
            folder.used.add(file)
            folder.ids[path] += [(kind, cells[r]) for r, kind in kinds.items() if r in cells]
            if labelled:
                folder.labels[file].add(path)
            record = Record(path, label, split, group, cells.get("client"), mask, boxes, own)
            yield Entry(replace(record, findings=present, uncertain=uncertain), source)
    if "label" in at and all(row.at(at["label"]).lower() in BLANK for row in rows):
        folder.unclear[file] = f"its column {header[at['label']]!r} is empty"
    if file in folder.used:
        _account(folder, file, columns, rows)
        if labels.healthy:
            folder.notes.append(
                f"{folder.relative(file)}: rows without a box are images without objects, if their "
                f"class is {some([repr(name) for name in sorted(labels.healthy)])}."
            )
        if columns.hot and folder.rules.reads_findings:
            asked[file] = set(map(key_of, header))
            names = [*folder.finding_columns, *columns.hot.values()]
            folder.finding_columns = list(dict.fromkeys(names))
    elif labelled:
        folder.unclear[file] = "none of its rows could be used"


def _read_lesions_of_patients(
    folder: Folder, file: str, header: Sequence[str], rows: Sequence[Row]
) -> None:
    """A table may say whose each lesion is, also without naming any image."""
    at = roles_of(header, folder.chosen)
    if {"patient", "lesion"} <= at.keys():
        pairs = {(row.at(at["lesion"]), row.at(at["patient"])) for row in rows}
        folder.lesions_of_patients |= {
            pair for pair in pairs if not any(cell.lower() in BLANK for cell in pair)
        }
        folder.tables_of_lesions.add(file)


class _Labels:
    """Reads a row's classes and box. What an empty cell means follows from the whole table.

    Attributes:
        healthy: the classes whose rows have been read as images without objects.
    """

    def __init__(self, sheet: Sheet, columns: _Columns, rows: Sequence[Row], folder: Folder):
        self._sheet, self._columns, self._folder = sheet, columns, folder
        self._flags = findings.Flags(columns.hot, rows, folder.rules.doubts_tables)
        self.healthy: set[str] = set()
        boxed = [row for row in rows if not self._without_box(row)] if columns.box else []
        self._boxed = {self._cell(row, "label").casefold() for row in boxed} - {""}
        # A split whose cells are all empty has not been labelled.
        self._splits_with_boxes = {self._cell(row, "split") for row in boxed}
        filled = [row for row in rows if self._cell(row, "label") or not self._flags.blank(row)]
        self._splits_with_classes = {self._cell(row, "split") for row in filled}
        names = {self._cell(row, "label").strip("[]'\"") for row in filled}
        self._blank_is_healthy = bool(columns.separator) and not any(
            findings.is_no_finding(name) or HEALTHY.fullmatch(name) for name in names
        )

    def _cell(self, row: Row, role: str) -> str:
        cell = row.at(self._columns.at[role]) if role in self._columns.at else ""
        return "" if cell.lower() in BLANK else cell

    def classes(self, row: Row) -> tuple[str | None, tuple[str, ...] | None, tuple[str, ...]]:
        """A row's class if it has just one, its findings, and those that are uncertain."""
        columns, cell = self._columns, self._cell(row, "label")
        if not self._folder.rules.reads_findings or columns.box:
            cell = _hot_label(row, columns.hot) if columns.hot else cell
            legacy = not self._folder.rules.tidies_names
            return (_class_name(cell, legacy) if cell else None), None, ()
        if self._cell(row, "split") not in self._splits_with_classes:
            return None, None, ()
        if columns.hot:
            present, uncertain = self._flags.read(row)
            if present is None or present[1:] or uncertain:
                return None, present, uncertain
            return (
                _class_name(present[0] if present else _unmarked(columns.hot), False),
                present,
                (),
            )
        if not cell:
            return None, () if self._blank_is_healthy else None, ()
        if findings.plainly_several(cell, columns.separator):
            return None, findings.listed(cell, columns.separator), ()
        label = _class_name(cell, False)
        if label is None:
            return None, () if columns.separator else None, ()
        return label, findings.listed(label, columns.separator), ()

    def boxes(self, row: Row, label: str | None) -> tuple[Box, ...] | None:
        """A row's box; none for an image without objects, and None if it is not annotated."""
        if not (
            self._folder.rules.reads_further_box_tables
            and self._columns.box
            and self._without_box(row)
        ):
            return _boxes(self._sheet, row, self._columns, label or "object")
        cell = self._cell(row, "label")
        annotated = self._cell(row, "split") in self._splits_with_boxes
        if findings.is_no_finding(cell) or (annotated and cell.casefold() not in self._boxed):
            self.healthy.add(cell)
            return ()
        return () if [row.at(i) for i in self._columns.box] == ["[]"] else None

    def _without_box(self, row: Row) -> bool:
        """Tables fill the cells of a missing box with nothing, 0, -1, or the pixel 0 0 1 1."""
        cells = [row.at(i).lower() for i in self._columns.box]
        if all(cell in BLANK or re.fullmatch(r"(0|-1)([.,]0+)?|\[\]", cell) for cell in cells):
            return True
        return key_of(self._cell(row, "label")).startswith("nofinding")


def _header(folder: Folder, sheet: Sheet) -> tuple[list[str], Sequence[Row]]:
    """The names of the columns, and the rows below them."""
    if not sheet.rows:
        return [], []
    first = sheet.rows[:5]
    known = {*IMAGE_KEYS, *(key_of(name) for name in folder.chosen[:3] if name)}
    top = next((i for i, row in enumerate(first) if known & set(map(key_of, row.cells))), None)
    if top is None:  # below a title, the header is the first row that is as wide as the others
        width = min(2, len(first[-1].cells))
        top = next(i for i, row in enumerate(first) if len(row.cells) >= width)
    header = first[top].cells
    if len(header) > MAX_COLUMNS:
        raise InputError(f"has more than the limit of {MAX_COLUMNS:,} columns")
    if len(header) <= 2 and folder.index.matches(header[0], sheet.name):
        wide = any(row.cells[1:] for row in sheet.rows[top:])
        return ["image", "label"][: 1 + wide], sheet.rows[top:]
    if any(is_picture(cell) and folder.index.matches(cell, sheet.name) for cell in header):
        folder.unclear[sheet.name] = "has no header. Add a first row that names its columns"
        return [], []
    return header, sheet.rows[top + 1 :]


def _columns(folder: Folder, file: str, header: list[str], rows: Sequence[Row]) -> _Columns | None:
    """None for a table that isn't about these images."""
    keys, sample = list(map(key_of, header)), rows[:_SAMPLE]
    at = roles_of(header, folder.chosen)
    folder.columns.update(dict.fromkeys(filter(None, header)))
    if folder.chosen.image is None and (found := _image_column(folder, file, keys, at, rows)) >= 0:
        at["image"] = found
    if (
        folder.rules.judges_columns_by_cells
        and "client" in at
        and is_picture(rows[0].at(at["client"]))
    ):
        del at["client"]  # "clinic" may hold the clinical photo
    if "image" not in at:
        if folder.only or "label" in at:
            folder.unclear[file] = (
                f"no column names these images; it has {some(header, 12)}. Name one with --image"
            )
        return None
    if "client" in at and "split" not in at and all(split_in(r.at(at["client"])) for r in rows):
        at["split"] = at.pop("client")
    flags = [i for i, key in enumerate(keys) if _SPLIT_FLAG.fullmatch(key)]
    if "split" not in at and len(flags) == 1 and folder.rules.reads_splits_of_label_files:
        at["split"] = flags[0]
    num_forms = 13 if folder.rules.reads_further_keys_and_columns else 8
    forms = list(_BOXES)[: None if folder.rules.reads_further_box_tables else num_forms]
    names = next((names for names in forms if set(names.split()) <= set(keys)), "")
    columns = _Columns(
        header, at, [keys.index(n) for n in names.split()], _BOXES.get(names, ""), {}
    )
    if folder.rules.reads_findings and not names:
        columns = _with_classes(folder, columns, rows)
        if folder.rules.doubts_tables and folder.chosen.label is None:
            columns = _unless_in_doubt(folder, file, columns, rows)
        if "label" in columns.at and not (folder.chosen.label or folder.masks or "mask" in at):
            _refuse_shapes(columns, sample)
        return columns
    if "label" in at or folder.chosen.label is not None:
        return columns
    if not names:
        return replace(columns, hot=_one_hot(header, sample, at))
    found = _box_classes(columns, sample) if folder.rules.reads_further_keys_and_columns else []
    if found[1:]:
        choice = " or ".join(header[i] for i in found[:12])
        raise InputError(f"the class of a box could be in {choice}. Choose with --label")
    return replace(columns, at=at | {"label": found[0]}) if found else columns


def has_box_columns(header: Sequence[str]) -> bool:
    """Whether a table has the columns of a box, in any of their forms."""
    keys = set(map(key_of, header))
    return any(keys.issuperset(names.split()) for names in _BOXES)


def _with_classes(folder: Folder, columns: _Columns, rows: Sequence[Row]) -> _Columns:
    """Add where a table without boxes has its classes: in a column each, or together in one."""
    header, at, chosen = columns.header, dict(columns.at), folder.chosen.label
    keys, sample = list(map(key_of, header)), rows[:: max(1, len(rows) // (20 * _SAMPLE))]

    def flags(i: int) -> bool:
        return findings.holds_flags(header[i], (row.at(i) for row in sample))

    def separator(i: int, among: Sequence[Row]) -> str:
        return findings.separator_of(
            {row.at(i) for row in among} - {""}, folder.rules.doubts_tables
        )

    if chosen is not None and "label" not in at:
        wanted = [key_of(name) for name in chosen.split(",")] if "," in chosen else []
        hot = {keys.index(key): header[keys.index(key)] for key in wanted if key in keys}
        return replace(columns, hot=hot)
    if chosen is None:
        unused = columns.unused
        marked = [i for i in unused if flags(i)]
        for role in ("lesion", "mask", "label"):  # a finding may be called so too
            plain = role != "label" or (role in at and keys[at[role]] in ("malignant", "disease"))
            if role in at and plain and marked[1:] and flags(at[role]):
                marked.append(at.pop(role))
        lists = [i for i in unused if keys[i] in _LISTS and i not in marked]
        if "label" not in at and not (lists or marked[1:]):
            lists = [i for i in unused if separator(i, sample[:_SAMPLE]) == "|"]
        if "label" not in at and len(lists) == 1:
            at["label"] = lists[0]
        elif "label" not in at and (marked[1:] or len(unused) == 1):
            return replace(columns, at=at, hot={i: header[i] for i in sorted(marked)})
    return replace(columns, at=at, separator=separator(at["label"], rows) if "label" in at else "")


def _unless_in_doubt(folder: Folder, file: str, columns: _Columns, rows: Sequence[Row]) -> _Columns:
    """Take back labels that only their cells' form speaks for, if others could be meant."""
    header, at = columns.header, columns.at
    by_name = roles_of(header, folder.chosen).get("label")
    if "label" in at and (at["label"] == by_name or key_of(header[at["label"]]) in _LISTS):
        return columns
    rows = rows[:: max(1, len(rows) // _SAMPLE)]
    guessed = [at["label"]] if "label" in at else list(columns.hot)
    if not guessed:
        answers = [i for i in columns.unused if findings.holds_answers(r.at(i) for r in rows)]
        if answers[1:]:
            folder.hints[file] = f". If they are findings, give {_option(header, answers)}"
        return columns
    labels = [tuple(row.at(i) for i in guessed) for row in rows]
    rivals = [
        i for i in columns.unused if _could_be_label(header[i], [r.at(i) for r in rows], labels)
    ]
    # Beside a diagnosis of 0 and 1, the other such columns may be facts about the patient.
    leading = [i for i in guessed if i == by_name or _LIKE_A_LABEL.search(key_of(header[i]))]
    if len(leading) == 1 and any(sum(map(findings.is_present, own)) > 1 for own in labels):
        rivals += leading
    rivals.sort(key=lambda i: not _LIKE_A_LABEL.search(key_of(header[i])))
    options = [_option(header, [i]) for i in rivals[:12]]
    if _in_class_folders(folder, file, [row.at(at["image"]) for row in rows], labels):
        options.append(f"--label {FOLDER}")
    if not options:
        return columns
    folder.unclear[file] = (
        f"the labels could be in several places. Choose {', or '.join(options)}, or "
        f"{_option(header, guessed)}"
    )
    folder.notes.append(f"{folder.relative(file)}: {folder.unclear[file]}.")
    others = {role: i for role, i in at.items() if role != "label"}
    return replace(columns, at=others, hot={}, separator="")


def _option(header: Sequence[str], columns: Sequence[int]) -> str:
    return f"--label {quote(','.join(header[i] for i in columns))}"


def _could_be_label(name: str, cells: Sequence[str], labels: Sequence[object]) -> bool:
    """Whether a column could hold classes that differ from these labels of the same rows."""
    filled = [cell for cell in cells if cell.lower() not in BLANK]
    values = set(filled)
    if len(values) < 2 or any(map(is_picture, values)):
        return False
    if len({*zip(cells, labels, strict=True)}) == len({*cells}) == len({*labels}):
        return False
    if _LIKE_A_LABEL.search(key_of(name)):
        return True
    if not may_name_classes(name):
        return False
    if all(map(is_number, values)):
        return 2 * len(values) <= len(filled)
    return len(values) < len(filled) or any(value.startswith(("[", "{")) for value in values)


def may_name_classes(name: str) -> bool:
    """Whether a column of this name could hold classes, unlike one of ages or ids."""
    unlike = is_descriptive(name) or _TECHNICAL.search(_words_of(name))
    return bool(_LIKE_A_LABEL.search(key_of(name)) or not unlike)


def is_descriptive(name: str) -> bool:
    """Whether a column of this name holds facts such as ages, sizes or dates."""
    return bool(_DESCRIPTIVE.search(_words_of(name)))


def _words_of(name: str) -> str:
    return column_name(re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name))


def _in_class_folders(
    folder: Folder, file: str, names: Sequence[str], labels: Sequence[object]
) -> bool:
    """Whether the images' folders could be classes that differ from these labels."""
    places = []
    for name in names:
        paths = folder.index.matches(name, file)
        place = "".join(own_folders(folder.relative(paths[0]))[-1:]) if paths else ""
        places.append(
            "" if re.search(r"\d", place) or split_in(place) or SITE.match(place) else place
        )
    return 3 * len(set(places)) <= len(places) and _could_be_label("", places, labels)


def _refuse_shapes(columns: _Columns, rows: Sequence[Row]) -> None:
    """Beside a column of run lengths or points, a class is that of one object, not of its image."""
    for i in columns.unused:
        shapes = [bool(_NUMBERS.fullmatch(row.at(i))) for row in rows if row.at(i)]
        if 2 * sum(shapes) > len(shapes):
            raise InputError(
                f"its column {columns.header[i]!r} seems to hold masks or boxes, in a form that is "
                "not read. Convert them to mask files or COCO. To train on the classes alone, give "
                f"--label {columns.header[columns.at['label']]}"
            )


def _image_column(
    folder: Folder, file: str, keys: list[str], at: dict[str, int], rows: Sequence[Row]
) -> int:
    """The column whose cells name images, or -1. Its name decides among several that do."""
    sample = rows[:: max(1, len(rows) // 100)]

    def hits(column: int) -> int:
        return len({r.at(column) for r in sample if folder.index.matches(r.at(column), file)})

    named = at.get("image", -1)
    if named >= 0 and (
        not folder.rules.reads_further_keys_and_columns
        or (keys[named] not in ("id", "name") and hits(named))
    ):
        return named
    others = {i for role, i in at.items() if role != "image"}
    found = {i: hits(i) for i in range(len(keys)) if i not in others}
    most = max(found.values(), default=0)

    def rank(column: int) -> tuple[bool, ...]:
        # Row numbers and ages fit images that are called 1.png, 2.png and so on.
        endings = any(is_picture(row.at(column)) for row in sample)
        return endings, keys[column] in IMAGE_KEYS, bool(keys[column])

    fitting = [i for i, count in found.items() if count and 2 * count >= most]
    numbers = {i for i in fitting if all(is_number(row.at(i)) for row in sample)}
    fitting = [i for i in fitting if i not in numbers or i == 0 or keys[i].endswith(IMAGE_KEYS)]
    if not folder.rules.judges_columns_by_cells:
        return max(fitting, key=rank, default=named)
    # Where another column is meant to name the files, numbers that fit them do so by chance.
    meant = [i for i in found if any(is_picture(row.at(i)) for row in sample)]
    meant += [named] * (named >= 0 and keys[named] != "id" and named not in numbers)
    if meant:
        return max((i for i in fitting if i not in numbers), key=rank, default=meant[0])
    # A patient with one image may lend it its name.
    lent = [i for role in ("patient", "lesion") if (i := at.get(role, -1)) >= 0 and hits(i)]
    return max(fitting or lent, key=rank, default=named)


def _box_classes(columns: _Columns, rows: Sequence[Row]) -> list[int]:
    """The columns that are named like a class, or else those whose words differ within an image."""
    images = [row.at(columns.at["image"]) for row in rows]
    named, varying = [], []
    for i in columns.unused:
        cells = [row.at(i) for row in rows]
        if not any(cells) or len(set(cells)) > max(4, len(rows) / 2):
            continue
        if _BOX_CLASS.search(key_of(columns.header[i])):
            named.append(i)
        if len(set(zip(images, cells, strict=True))) > len(set(images)):
            varying += [i] * (i in named or not any(map(is_number, set(cells))))
    return [i for i in named if i in varying] or named or varying


def _account(folder: Folder, file: str, columns: _Columns, rows: Sequence[Row]) -> None:
    """Say what each column was taken for, and name those that are not used."""
    header, unused = columns.header, columns.unused
    roles = {i: role for role, i in columns.at.items()}
    roles |= dict.fromkeys(columns.hot, "label") | dict.fromkeys(columns.box, "box")
    for i, role in roles.items():
        folder.use_column(header[i], role)
    parts = [f"{r} from {header[i]!r}" for r, i in columns.at.items() if key_of(header[i]) != r]
    if columns.hot:
        parts.append(f"label from 0 and 1 in {some(list(columns.hot.values()), 12)}")
    if columns.separator:
        parts.append(f"several classes in a cell, divided by {columns.separator!r}")
    if columns.box and columns.form != "corners":
        parts.append(f"boxes as {columns.form}")
    said = [", ".join(parts)] if parts else []
    if unused:
        said.append(f"columns that are not used: {some([header[i] for i in unused], 60)}")
    if said:
        folder.notes.append(f"{folder.relative(file)}: {'; '.join(said)}.")
    if columns.tasks or folder.chosen.label == FOLDER:
        return
    rows = rows[:_SAMPLE]
    for i in unused:
        values = {row.at(i) for row in rows}
        repeats = len(rows) < 4 or 1 < len(values) < len(rows)
        structured = any(value.startswith(("[", "{")) or " " in value for value in values)
        if (repeats or (structured and len(values) > 1)) and not _DESCRIPTIVE.search(
            column_name(header[i])
        ):
            folder.open_columns.setdefault(file, []).append(header[i])


def _class_name(cell: str, legacy: bool) -> str | None:
    if not legacy and (cell[0], cell[-1]) in (("[", "]"), ("{", "}")):
        if alone := re.fullmatch(r"""\[\s*(?:"([^"]*)"|'([^']*)'|(\d*))\s*\]""", cell):
            return alone[1] or alone[2] or alone[3] or None
        if re.search("[,:]", cell):
            raise InputError(f"an image has one class, not {cell[:50]}")
    return re.sub(r"^(\d+)[.,]0+$", r"\1", cell)


def _split(cell: str, column: str) -> str:
    if flag := _SPLIT_FLAG.fullmatch(key_of(column)):
        named = split_in(flag[1]) or "test"
        if cell.lower() in ("1", "1.0", "true", "yes"):
            return named
        if cell.lower() in ("0", "0.0", "false", "no"):
            return "test" if named == "train" else "train"
    if split := split_in(cell):
        return split
    raise InputError(f"split {cell!r} is not train, val or test")


def _parents(name: str, depth: int) -> list[str]:
    """The names of the nearest folders of a path, from the inside out."""
    folders = name.replace("\\", "/").split("/")[-2::-1]
    return [stem(each) for each in folders if each][:depth]


def _one_hot(header: list[str], rows: Sequence[Row], at: dict[str, int]) -> dict[int, str]:
    """Columns that each stand for a class, as in ISIC's ground truth."""
    others = {i: name for i, name in enumerate(header) if name and i not in at.values()}
    hot = {
        i: name
        for i, name in others.items()
        if not name.endswith("_weight")
        and sum(bool(_FLAG.fullmatch(row.at(i))) for row in rows) > 0.9 * len(rows)
    }
    return hot if len(hot) > 1 or len(others) == 1 else {}


def _hot_label(row: Row, hot: dict[int, str]) -> str:
    marked = [name for i, name in hot.items() if row.at(i).startswith("1")]
    if len(marked) > 1 or not all(_FLAG.fullmatch(row.at(i)) for i in hot):
        raise InputError(f"expected 1 in at most one class column and 0 in the rest: {row.text}")
    return marked[0] if marked else _unmarked(hot)


def _unmarked(hot: dict[int, str]) -> str:
    """The class of a row without any 1. ISIC 2017 has no column for its third class."""
    isic_2017 = sorted(map(column_name, hot.values())) == ["melanoma", "seborrheic_keratosis"]
    return "nevus" if isic_2017 else "other"


def _boxes(sheet: Sheet, row: Row, columns: _Columns, label: str) -> tuple[Box, ...] | None:
    """A row's box; none for the empty list of a background image, and None for empty cells."""
    cells = [row.at(i) for i in columns.box]
    if all(cell.lower() in BLANK for cell in cells):
        return None
    if cells == ["[]"]:
        return ()
    cells = cells if cells[1:] else re.findall(r"[^\s,;()\[\]]+", cells[0])
    if len(cells) != 4:
        raise InputError(f"a box needs four numbers, not {len(cells)}")
    x, y, a, b = (sheet.number(row, cell) for cell in cells)
    if columns.form == "centre and size":
        x, y = x - a / 2, y - b / 2
    return (
        Box(x, y, a, b, label) if columns.form == "corners" else Box(x, y, x + a, y + b, label),
    )


def _joined(rows: list[Entry], current: bool) -> tuple[Entry, str]:
    """One entry from all rows about an image, and how they contradict each other, if they do."""
    record, deciding, conflict = joined([row.record for row in rows]), rows, ""
    if current and rows[1:]:
        # A table of the images' classes comes before one of boxes, and a box before its absence.
        deciding = [row for row in rows if row.record.findings is not None]
        deciding = deciding or [r for r in rows if r.record.boxes != () or not record.boxes]
        record = replace(record, label=joined([row.record for row in deciding]).label)
    for other in deciding:
        one, two = record.label, other.record.label
        if one and two and not other.record.boxes and tidy(one).casefold() != tidy(two).casefold():
            conflict = conflict or f"labelled {one!r}, but {two!r} in {other.source}"
    fractions = record.boxes and max(max(box[:4]) for box in record.boxes) <= 1.01
    return Entry(record, rows[0].source, (1, 1) if fractions else (0, 0)), conflict


def joined(records: Sequence[Record]) -> Record:
    """What several records say about one image. A test image never becomes a training image."""
    if len(records) == 1:
        return records[0]

    def first(field: str) -> Any:
        return next(filter(None, (getattr(record, field) for record in records)), None)

    lists = [record.boxes for record in records if record.boxes is not None]
    stated = [record.findings for record in records if record.findings is not None]
    present = tuple(dict.fromkeys(name for names in stated for name in names))
    uncertain = dict.fromkeys(name for record in records for name in record.uncertain)
    return Record(
        records[0].path,
        first("label"),
        max((record.split for record in records), key=(None, "train", "val", "test").index),
        first("group"),
        first("client"),
        first("mask"),
        tuple(dict.fromkeys(box for boxes in lists for box in boxes)) if lists else None,
        {key: cell for record in reversed(records) for key, cell in record.columns.items()},
        findings=present if stated else None,
        uncertain=tuple(name for name in uncertain if name not in present),
    )

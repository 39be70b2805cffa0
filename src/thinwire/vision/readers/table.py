"""Tables with a row for each image or box. Several tables are joined by image."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from thinwire._base.tables import Row, Sheet, is_number, read_sheet
from thinwire.errors import InputError
from thinwire.vision.images import Box, Mask, Record
from thinwire.vision.readers.account import some
from thinwire.vision.readers.columns import BLANK, FOLDER, IMAGE_KEYS, column_name, key_of, roles_of
from thinwire.vision.readers.documents import MAX_LABEL_FILE
from thinwire.vision.readers.folder import (
    MAX_COLUMNS,
    Entry,
    Folder,
    Index,
    is_picture,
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
}
_FLAG = re.compile(r"[01]([.,]0+)?")
_SPLIT_FLAG = re.compile(r"is(train|training|val|valid|validation|test)")
_BOX_CLASS = re.compile(r"label|class|categ|species|kind|type$|name$")
_DESCRIPTIVE = re.compile(
    r"(^|_)(age|sex|gender|width|height|size|date|time|year|camera|device|scanner|source|license"
    r"|url|fold|anatom|localization)(_|$)"
)
"""Columns that are taken to hold no classes, so that they may stand beside class folders."""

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
    """

    header: list[str]
    at: dict[str, int]
    box: list[int]
    form: str
    hot: dict[int, str]

    @property
    def labelled(self) -> bool:
        return bool(self.hot or self.box or "label" in self.at or "mask" in self.at)

    @property
    def unused(self) -> list[int]:
        used = {*self.at.values(), *self.box, *self.hot}
        return [i for i, name in enumerate(self.header) if name and i not in used]


def read_tables(folder: Folder) -> list[Entry]:
    """Read the tables that name images. One without labels adds its columns to the others'."""
    files = folder.files(".csv", ".tsv", ".tab", "/ham10000_metadata")
    files += [] if folder.legacy else folder.files(".jsonl", ".ndjson")
    files = [f for f in files if not re.search("submission|^hmnist", os.path.basename(f))]
    rows: dict[str, list[Entry]] = defaultdict(list)
    for file in [folder.only] if folder.only else files:
        with folder.reading(file):
            if file.lower().endswith((".jsonl", ".ndjson")):
                sheet = read_lines(folder, file)
            else:
                sheet = read_sheet(file, words=True, limit=MAX_LABEL_FILE)
            for entry in _entries(folder, sheet):
                rows[entry.record.path].append(entry)
    entries = []
    for path, own in rows.items():
        with folder.reading(path):
            entries.append(_joined(own))
    if any(len({box.label for box in entry.record.boxes or ()}) > 1 for entry in entries):
        return [entry._replace(record=replace(entry.record, label=None)) for entry in entries]
    return entries


def _entries(folder: Folder, sheet: Sheet) -> Iterator[Entry]:
    file = sheet.name
    header, rows = _header(folder, sheet)
    if not rows and "label" in roles_of(header, folder.chosen):
        folder.unclear[file] = "has a header, but no rows"
    if not rows or not (columns := _columns(folder, file, header, rows)):
        return
    at, labelled = columns.at, columns.labelled
    masks = Index((folder.masks or folder.pictures) if "mask" in at else [])
    names = list(map(column_name, header))
    parents = {_parent(row.at(at["image"])) for row in rows}
    patients = {}
    if "patient" in at and "lesion" in at:
        pairs = ((row.at(at["lesion"]), row.at(at["patient"])) for row in rows)
        patients = {lesion: who for lesion, who in pairs if who.lower() not in BLANK}
    for row in rows:
        if not labelled and not folder.index.matches(row.at(at["image"]), file):
            continue
        with folder.reading(source := f"{file}:{row.line}"):
            cells = {role: row.at(i) for role, i in at.items() if row.at(i).lower() not in BLANK}
            path = folder.index.find(name := row.at(at["image"]), file)
            # A missing p2/1.png must not find p1/1.png.
            if _parent(name) != _parent(path) and _parent(name) and _parent(path) in parents:
                raise InputError(f"image {name!r} not found")
            label = _hot_label(row, columns.hot) if columns.hot else cells.get("label")
            label = label and _class_name(label, folder.legacy)
            split = _split(cells["split"], header[at["split"]]) if "split" in cells else None
            lesion, mask, boxes = cells.get("lesion"), None, None
            group = cells.get("patient") or (lesion and patients.get(lesion, lesion))
            with folder.reading(source, skipped=False):
                mask = Mask(masks.find(cells["mask"], file)) if "mask" in cells else None
            with folder.reading(source, skipped=False):
                boxes = _boxes(sheet, row, columns, label or "object")
            if labelled and not split:
                in_class = os.path.basename(os.path.dirname(path)) == label
                split = folder.split_of(os.path.dirname(path) if in_class else path, file)
            elif not (split or folder.legacy):
                split = split_in(os.path.basename(file))
            own = dict(zip(names, row.cells, strict=False))
            folder.used.add(file)
            yield Entry(
                Record(path, label, split, group, cells.get("client"), mask, boxes, own), source
            )
    if "label" in at and all(row.at(at["label"]).lower() in BLANK for row in rows):
        folder.unclear[file] = f"its column {header[at['label']]!r} is empty"
    if file in folder.used:
        _account(folder, file, columns, rows)
    elif labelled:
        folder.unclear[file] = "none of its rows could be used"


def _header(folder: Folder, sheet: Sheet) -> tuple[list[str], Sequence[Row]]:
    """The names of the columns, and the rows below them."""
    if not sheet.rows:
        return [], []
    first = sheet.rows[:5]
    known = {*IMAGE_KEYS, *(key_of(name) for name in folder.chosen if name)}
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
    if "image" not in at:
        if folder.only or "label" in at:
            folder.unclear[file] = (
                f"no column names these images; it has {some(header, 12)}. Name one with --image"
            )
        return None
    if "client" in at and "split" not in at and all(split_in(r.at(at["client"])) for r in rows):
        at["split"] = at.pop("client")
    flags = [i for i, key in enumerate(keys) if _SPLIT_FLAG.fullmatch(key)]
    if "split" not in at and len(flags) == 1 and not folder.legacy:
        at["split"] = flags[0]
    forms = list(_BOXES)[: 8 if folder.legacy else None]
    names = next((names for names in forms if set(names.split()) <= set(keys)), "")
    columns = _Columns(
        header, at, [keys.index(n) for n in names.split()], _BOXES.get(names, ""), {}
    )
    if "label" in at or folder.chosen.label is not None:
        return columns
    if not names:
        return replace(columns, hot=_one_hot(header, sample, at))
    found = [] if folder.legacy else _box_classes(columns, sample)
    if found[1:]:
        choice = " or ".join(header[i] for i in found[:12])
        raise InputError(f"the class of a box could be in {choice}. Choose with --label")
    return replace(columns, at=at | {"label": found[0]}) if found else columns


def _image_column(
    folder: Folder, file: str, keys: list[str], at: dict[str, int], rows: Sequence[Row]
) -> int:
    """The column whose cells name images, or -1. Its name decides among several that do."""
    sample = rows[:: max(1, len(rows) // 100)]

    def hits(column: int) -> int:
        return len({r.at(column) for r in sample if folder.index.matches(r.at(column), file)})

    named = at.get("image", -1)
    if named >= 0 and (folder.legacy or (keys[named] not in ("id", "name") and hits(named))):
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
    return max(fitting, key=rank, default=named)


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
    parts = [f"{r} from {header[i]!r}" for r, i in columns.at.items() if key_of(header[i]) != r]
    if columns.hot:
        parts.append(f"label from 0 and 1 in {some(list(columns.hot.values()), 12)}")
    if columns.box and columns.form != "corners":
        parts.append(f"boxes as {columns.form}")
    said = [", ".join(parts)] if parts else []
    if unused:
        said.append(f"columns that are not used: {some([header[i] for i in unused], 60)}")
    if said:
        folder.notes.append(f"{folder.relative(file)}: {'; '.join(said)}.")
    if columns.labelled or folder.chosen.label == FOLDER:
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


def _parent(name: str) -> str:
    return stem(os.path.dirname(name.replace("\\", "/")))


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
    isic_2017 = sorted(map(column_name, hot.values())) == ["melanoma", "seborrheic_keratosis"]
    return marked[0] if marked else "nevus" if isic_2017 else "other"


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


def _joined(rows: list[Entry]) -> Entry:
    """One entry from all rows about an image."""
    record = joined([row.record for row in rows])
    for other in rows:
        one, two = record.label, other.record.label
        if one and two and not other.record.boxes and tidy(one).casefold() != tidy(two).casefold():
            raise InputError(f"labelled {one!r}, but {two!r} in {other.source}")
    fractions = record.boxes and max(max(box[:4]) for box in record.boxes) <= 1.01
    return Entry(record, rows[0].source, (1, 1) if fractions else (0, 0))


def joined(records: Sequence[Record]) -> Record:
    """What several records say about one image. A test image never becomes a training image."""
    if len(records) == 1:
        return records[0]

    def first(field: str) -> Any:
        return next(filter(None, (getattr(record, field) for record in records)), None)

    lists = [record.boxes for record in records if record.boxes is not None]
    return Record(
        records[0].path,
        first("label"),
        max((record.split for record in records), key=(None, "train", "val", "test").index),
        first("group"),
        first("client"),
        first("mask"),
        tuple(dict.fromkeys(box for boxes in lists for box in boxes)) if lists else None,
        {key: cell for record in reversed(records) for key, cell in record.columns.items()},
    )

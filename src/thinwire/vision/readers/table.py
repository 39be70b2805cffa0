"""CSV tables with a row for each image or box. Several tables are joined by image."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace

from thinwire._base.tables import Row, Sheet, read_sheet
from thinwire.errors import InputError
from thinwire.vision.images import Box, Mask, Record
from thinwire.vision.readers.folder import (
    MAX_LABEL_FILE,
    Entry,
    Folder,
    Index,
    column_name,
    split_in,
    stem,
)

_ROLES = {
    "image": "image imagepath path filepath filename file imagefile imagename imageid img imgpath "
    "imgid isicid id name",
    "label": "label labels class classname category dx benignmalignant target diagnosis diagnostic "
    "disease diagnosis1 classid malignant",
    "split": "split subset set partition",
    "patient": "patient patientid subject subjectid group groupid",
    "lesion": "lesion lesionid",
    "client": "client clientid clinic clinicid hospital center centre institution site dataset",
    "mask": "mask maskpath maskfile segmentation",
}
"""Column names without separators; the first that a table has is taken."""

_BOXES = (
    "x0 y0 x1 y1",
    "xmin ymin xmax ymax",
    "x1 y1 x2 y2",
    "left top right bottom",
    "x y w h",
    "x y width height",
    "box",
    "bbox",
)
_BLANK = ("", "na", "n/a", "#n/a", "nan", "null")
_FLAG = re.compile(r"[01]([.,]0+)?")


def read_tables(folder: Folder) -> list[Entry]:
    """Read the tables that name images. One without labels adds its columns to the others'."""
    files = folder.files(".csv", ".tsv", ".tab", "/ham10000_metadata")
    files = [f for f in files if not re.search("submission|^hmnist", os.path.basename(f))]
    rows: dict[str, list[Entry]] = defaultdict(list)
    for file in [folder.only] if folder.only else files:
        with folder.reading(file):
            for entry in _entries(folder, read_sheet(file, words=True, limit=MAX_LABEL_FILE)):
                rows[entry.record.path].append(entry)
    entries = []
    for path, own in rows.items():
        with folder.reading(path):
            entries.append(_joined(own))
    if any(len({box.label for box in entry.record.boxes or ()}) > 1 for entry in entries):
        return [entry._replace(record=replace(entry.record, label=None)) for entry in entries]
    return entries


def _entries(folder: Folder, sheet: Sheet) -> Iterator[Entry]:
    if not sheet.rows:
        return
    known = set(_ROLES["image"].split())
    top = next((i for i, row in enumerate(sheet.rows[:5]) if known & set(map(_key, row.cells))), 0)
    file, header, rows = sheet.name, sheet.rows[top].cells, sheet.rows[top + 1 :]
    if len(header) == 2 and folder.index.matches(header[0], file):
        header, rows = ["image", "label"], sheet.rows
    keys = list(map(_key, header))
    named = {
        role: [keys.index(n) for n in names.split() if n in keys] for role, names in _ROLES.items()
    }
    at = {role: columns[0] for role, columns in named.items() if columns}
    if "image" not in at:
        if not any(folder.index.matches(row.at(0), file) for row in rows[:100]):
            if folder.only:
                raise InputError(f"no column is called image; it has {sheet.rows[0].text}")
            return
        at["image"] = 0
    if "client" in at and "split" not in at and all(split_in(r.at(at["client"])) for r in rows):
        at["split"] = at.pop("client")
    form = next((names.split() for names in _BOXES if set(names.split()) <= set(keys)), [])
    corners = [keys.index(name) for name in form]
    hot = {} if "label" in at or form else _one_hot(header, rows, at)
    labelled = bool(hot or form or "label" in at or "mask" in at)
    used = [f"{role} from {header[i]!r}" for role, i in at.items() if keys[i] != role]
    if hot:
        used.append(f"label from {len(hot)} columns of 0 and 1")
    if labelled and used:
        folder.notes.append(f"{folder.relative(file)}: {', '.join(used)}.")
    masks = Index((folder.masks or folder.pictures) if "mask" in at else [])
    names = list(map(column_name, header))
    parents = {_parent(row.at(at["image"])) for row in rows}
    if not labelled and not {"split", "patient", "lesion", "client"} & at.keys():
        folder.unlabelled.append(
            f"{folder.relative(file)}: no label column in {', '.join(header[:12])}"
        )
    patients = {}
    if "patient" in at and "lesion" in at:
        pairs = ((row.at(at["lesion"]), row.at(at["patient"])) for row in rows)
        patients = {lesion: who for lesion, who in pairs if who.lower() not in _BLANK}
    for row in rows:
        if not labelled and not folder.index.matches(row.at(at["image"]), file):
            continue
        with folder.reading(source := f"{file}:{row.line}"):
            cells = {role: row.at(i) for role, i in at.items() if row.at(i).lower() not in _BLANK}
            path = folder.index.find(name := row.at(at["image"]), file)
            # A missing p2/1.png must not find p1/1.png.
            if _parent(name) != _parent(path) and _parent(name) and _parent(path) in parents:
                raise InputError(f"image {name!r} not found")
            label = _hot_label(row, hot) if hot else cells.get("label")
            label = label and re.sub(r"^(\d+)[.,]0+$", r"\1", label)
            split = split_in(cells["split"]) if "split" in cells else None
            if "split" in cells and not split:
                raise InputError(f"split {cells['split']!r} is not train, val or test")
            lesion, mask, boxes = cells.get("lesion"), None, None
            group = cells.get("patient") or (lesion and patients.get(lesion, lesion))
            with folder.reading(source, skipped=False):
                mask = Mask(masks.find(cells["mask"], file)) if "mask" in cells else None
            with folder.reading(source, skipped=False):
                if any(row.at(i).lower() not in _BLANK for i in corners):
                    boxes = (_box(sheet, row, corners, form, label or "object"),)
            if labelled and not split:
                in_class = os.path.basename(os.path.dirname(path)) == label
                split = folder.split_of(os.path.dirname(path) if in_class else path, file)
            columns = dict(zip(names, row.cells, strict=False))
            record = Record(path, label, split, group, cells.get("client"), mask, boxes, columns)
            yield Entry(record, source)


def _key(cell: str) -> str:
    return re.sub(r"[\W_]", "", cell.lower())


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


def _box(sheet: Sheet, row: Row, columns: list[int], form: Sequence[str], label: str) -> Box:
    cells = [row.at(i) for i in columns]
    cells = cells if cells[1:] else re.findall(r"[^\s,;()\[\]]+", cells[0])
    if len(cells) != 4:
        raise InputError(f"a box needs four numbers, not {len(cells)}")
    x0, y0, x1, y1 = (sheet.number(row, cell) for cell in cells)
    if form[0] in ("x", "bbox"):
        x1, y1 = x0 + x1, y0 + y1
    return Box(x0, y0, x1, y1, label)


def _joined(rows: list[Entry]) -> Entry:
    """One entry from all rows about an image."""
    record = rows[0].record
    for other in rows[1:]:
        one, two = record.label, other.record.label
        if one and two and one.casefold() != two.casefold() and not other.record.boxes:
            raise InputError(f"labelled {one!r}, but {two!r} in {other.source}")
        record = joined(record, other.record)
    fractions = record.boxes and max(max(box[:4]) for box in record.boxes) <= 1.01
    return Entry(record, rows[0].source, (1, 1) if fractions else (0, 0))


def joined(first: Record, second: Record) -> Record:
    """What two records say about one image. A test image never becomes a training image."""
    boxes = first.boxes
    if second.boxes is not None:
        boxes = tuple(dict.fromkeys((*(boxes or ()), *second.boxes)))
    return Record(
        first.path,
        first.label or second.label,
        max(first.split, second.split, key=(None, "train", "val", "test").index),
        first.group or second.group,
        first.client or second.client,
        first.mask or second.mask,
        boxes,
        {**second.columns, **first.columns},
    )

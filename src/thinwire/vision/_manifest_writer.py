"""Images as they were read, written as a manifest that the user can check and correct."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from PIL import Image

from thinwire._base.files import write_whole
from thinwire._base.outputs import check_output, refuse_existing
from thinwire._base.system.names import slashed
from thinwire._base.tables import csv_text
from thinwire.errors import InputError
from thinwire.vision.decode import image_size, load_mask
from thinwire.vision.images import IGNORE, Box, ImageSet, Mask, Record
from thinwire.vision.readers._identities import id_key, id_of_folder
from thinwire.vision.readers._manifest import (
    COLUMNS,
    FURTHER_COLUMNS,
    IGNORED,
    LITERAL,
    NOTHING,
    value_text,
)
from thinwire.vision.readers._manifest_search import mark_of
from thinwire.vision.readers._placeholder_ids import says_unknown
from thinwire.vision.readers._workbooks import workbook_bytes
from thinwire.vision.readers.columns import BLANK, Kind, key_of

_BOXES_A_ROW = 200
"""A cell of Excel holds 32,767 characters. Further boxes go to further rows."""


def write_manifest(images: ImageSet, file: Path, task: str | None = None) -> None:
    """Write a CSV file or an Excel sheet. Unlabelled images get rows to fill in.

    Masks that are shapes, or several files, are drawn into a folder beside it. `task` decides
    whether cells that can be read both ways are written as labels or as findings.
    """
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        check_output("--manifest", file, None)  # one that is there may hold corrections
        if any(r.mask and (r.mask.shapes or r.mask.layers) for r in images):
            images = _with_drawn_masks(images, file.with_name(f"{file.stem}-masks"))
        rows = list(_rows(images, file.parent, task or next(iter(images.tasks), "")))
        header = list(dict.fromkeys([*COLUMNS, *(n for row in rows for n in row if row[n])]))
        table = [header, *([row.get(name, "") for name in header] for row in rows)]
        if file.suffix.lower() == ".xlsx":
            write_whole(file, workbook_bytes(table))
        else:  # Excel needs the byte order mark
            write_whole(file, csv_text(table).encode("utf-8-sig"))
        mark_of(file).touch()
    except (OSError, UnicodeError) as error:
        raise InputError(f"--manifest {file} cannot be written: {error}") from None


def _rows(images: ImageSet, folder: Path, task: str) -> Iterator[dict[str, str]]:
    finding_classes = _list(images.finding_classes) if images.findings_by_column else ""
    box_classes = _list(f"{number}={name}" for name, number in images.category_ids.items())
    mask_classes = _mask_classes(images)
    further = _further_columns(images)
    lesions = [name for name, role in images.column_roles.items() if role == "lesion"]
    for record in (*images, *(_unlabelled(path, images.root) for path in images.unlabelled)):
        row = {
            "image": _path(record.path, folder),
            "label": "" if task == "findings" else _text(record.label),
            "patient": "" if record.by_lesion else _id(record.group),
            "site": _text(record.client),
            "split": record.split or "",
        }
        if record.findings is not None and "findings" in (task, *images.tasks):
            row["findings"] = _text(_list(record.findings)) or NOTHING
            row["uncertain"] = _text(_list(record.uncertain))
            row["finding_classes"] = _text(finding_classes)
        if record.mask:
            row["mask"] = _path(record.mask.path, folder) if record.mask.path else NOTHING
            row["mask_classes"] = mask_classes
        row |= {name: cell for name, cell in record.columns.items() if name in further}
        if record.by_lesion:
            row["lesion_id"] = _id(record.group)
        elif cells := [record.columns[name] for name in lesions if record.columns.get(name)]:
            row["lesion_id"] = cells[0]
        if record.boxes is None:
            yield row
            continue
        size = image_size(record)
        for start in range(0, len(record.boxes) or 1, _BOXES_A_ROW):
            boxes = record.boxes[start : start + _BOXES_A_ROW]
            yield row | {
                "boxes": _list(_box(box, size) for box in boxes if not box.crowd) or NOTHING,
                "crowds": _list(_box(box, size) for box in boxes if box.crowd),
                "box_classes": box_classes,
            }


def _further_columns(images: ImageSet) -> set[str]:
    """Those that say more than the manifest's own. A correction in a copy would have no effect."""
    reserved = {"", *map(key_of, (*COLUMNS, *FURTHER_COLUMNS))}
    return {
        name
        for record in images
        for name, cell in record.columns.items()
        if name not in images.column_roles
        # Beside patients, a column called group holds something else, such as the arms of a study.
        or (images.column_roles[name] == "group" and record.has_patient and _differs(cell, record))
        if key_of(name) not in reserved
    }


def _differs(cell: str, record: Record) -> bool:
    return cell.lower() not in BLANK and id_key(cell) != id_key(record.group or "")


def _unlabelled(path: str, root: Path) -> Record:
    """Nothing is guessed from a manifest's paths, so a patient's folder is written out."""
    ids = filter(None, map(id_of_folder, path.removeprefix(slashed(root)).split("/")[:-1]))
    kind, name = min(ids, default=(None, None))
    return Record(path, group=name, by_lesion=kind == Kind.LESION)


def _id(name: str | None) -> str:
    """An id, marked if it would be read as a placeholder."""
    return LITERAL + name if name and says_unknown(name) else _text(name)


def _text(name: str | None) -> str:
    """A name, marked if it would be read as something else, as the class NA would."""
    if name and (name.lower() in BLANK or re.fullmatch(rf"{LITERAL}.*|\d+\.0", name)):
        return LITERAL + name
    return name or ""


def _list(parts: Iterable[str]) -> str:
    parts = list(parts)
    if divided := next((part for part in parts if "|" in part), None):
        raise InputError(f"a manifest divides its lists by |, so rename the class in {divided!r}")
    return "|".join(parts)


def _path(path: str, folder: Path) -> str:
    try:
        relative = slashed(os.path.relpath(path, folder))
    except ValueError:  # on another drive
        return path
    # A row that begins with # is a comment.
    return relative if re.match(r"[\w.]", relative) else f"./{relative}"


def _box(box: Box, size: Sequence[int]) -> str:
    corners = (share * side for share, side in zip(box[:4], [*size, *size], strict=True))
    return " ".join([*(f"{pixels:.3f}".rstrip("0").rstrip(".") for pixels in corners), box.label])


def _mask_classes(images: ImageSet) -> str:
    index = {v: i for r in images if r.mask and r.mask.path for v, i in r.mask.index.items()}
    if 0 not in index.values():
        index.setdefault(0, 0)
    parts = []
    for i, name in (*enumerate(images.mask_classes), (IGNORE, IGNORED)):
        own = [f"{value_text(value)}={name}" for value in sorted(index) if index[value] == i]
        parts += own if own or i == IGNORE else [name]
    return _list(parts)


def _with_drawn_masks(images: ImageSet, folder: Path) -> ImageSet:
    refuse_existing("--manifest", folder.parent, [folder.name])
    folder.mkdir(exist_ok=True)
    index = {i: i for i in (*range(len(images.mask_classes)), IGNORE)}
    records = list(images)
    for i, record in enumerate(records):
        if record.mask:
            file = folder / f"{i}-{Path(record.path).stem[:100]}.png"
            Image.fromarray(load_mask(record)).save(file)
            records[i] = replace(record, mask=Mask(str(file), index=index))
    return replace(images, records=tuple(records))

"""Recognise a layout, read it and check it."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from thinwire.errors import InputError, nearest
from thinwire.vision.images import ImageSet, Record, in_order
from thinwire.vision.readers.check import checked
from thinwire.vision.readers.classes import read_classes
from thinwire.vision.readers.coco import read_coco
from thinwire.vision.readers.folder import SITE, Entry, Folder, own_folders
from thinwire.vision.readers.masks import name_values, pair_masks, read_masks
from thinwire.vision.readers.table import joined, read_tables
from thinwire.vision.readers.voc import read_voc
from thinwire.vision.readers.yolo import read_yaml, read_yolo

_READERS = {
    "csv": read_tables,
    "coco": read_coco,
    "voc": read_voc,
    "yolo": read_yolo,
    "masks": read_masks,
    "folders": read_classes,
}
_LABEL_FILES = {".json": "coco", ".yaml": "yolo", ".yml": "yolo"}
_EXPECTED = (
    "Expected a folder for each class, images/ beside masks/, a CSV table with the columns image "
    "and label, or COCO, VOC or YOLO files"
)


def read_images(
    path: str | os.PathLike[str],
    *,
    layout: str | None = None,
    check: bool = True,
    progress: Callable[[int, int], object] | None = None,
) -> ImageSet:
    """The labelled images in a folder. Broken files are skipped, and listed in `flaws`.

    Args:
        path: a folder, or a CSV, COCO or YAML label file.
        layout: csv, coco, voc, yolo, masks or folders; by default the first that fits.
        check: decode every image once. Without it, `load_image` may meet broken ones later.
        progress: called with the number of images checked, and of all.

    Raises:
        InputError: no labelled image can be read.
    """
    if layout and layout not in _READERS:
        raise InputError(f"unknown layout {layout!r}; {nearest(layout, _READERS)}")
    folder = _folder(Path(os.path.abspath(os.path.expanduser(path))))
    if folder.only:
        layout = layout or _LABEL_FILES.get(Path(folder.only).suffix.lower(), "csv")
    layout, entries = _entries(folder, layout)
    records = []
    for done, record in enumerate(_checked(folder, entries, check), start=1):
        if record:
            records.append(record)
        if progress and (done % 100 == 0 or done == len(entries)):
            progress(done, len(entries))
    flaws = sorted(set(folder.flaws), key=lambda flaw: (not flaw.skipped, flaw))
    if not records:
        found = f"{len(folder.images):,} images, none usable" if folder.images else "no images"
        causes = "".join(f"\n  {flaw.file}: {flaw.problem}" for flaw in flaws[:3])
        causes += "".join(f"\n  {table}" for table in folder.unlabelled[:3])
        raise InputError(f"{path}: {found}. {_EXPECTED}{causes}")
    _unify_case(folder, records)
    mask_classes = name_values(folder, records)
    listed = sorted(folder.category_ids, key=folder.category_ids.__getitem__)
    return ImageSet(
        root=folder.root,
        layout=layout,
        records=tuple(records),
        classes=in_order(r.label for r in records),
        box_classes=tuple(listed) or in_order(b.label for r in records for b in r.boxes or ()),
        mask_classes=mask_classes,
        category_ids=folder.category_ids,
        flaws=tuple(flaws),
        notes=tuple(dict.fromkeys([*folder.notes, *_leaks(records)])),
    )


def _folder(path: Path) -> Folder:
    if path.is_dir():
        return Folder(path)
    if not path.exists():
        raise InputError(f"{path}: no such file or folder")
    root, ending = path.parent, path.suffix.lower()
    if ending not in (*_LABEL_FILES, ".csv", ".tsv", ".tab", ".txt", ""):
        raise InputError(
            f"{path}: give a folder, or a CSV, JSON or YAML label file. Unpack an archive first, "
            "and save a workbook as CSV"
        )
    if _LABEL_FILES.get(ending) == "yolo":
        named = root / str(read_yaml(path).get("path", ""))
        root = named.resolve() if named.is_dir() else root
    elif root.name.lower().endswith(("annotations", "labels", "metadata", "groundtruth")):
        root = root.parent
    return Folder(root, str(path))


def _entries(folder: Folder, layout: str | None) -> tuple[str, list[Entry]]:
    """The first layout that gives labels, and an entry for each labelled image."""
    if layout == "folders":
        folder.masks = []
    name, entries, rows = "", [], []
    for name in [layout] if layout else _READERS:
        entries = _READERS[name](folder)
        if name == "csv" and not any(_labelled(entry.record) for entry in entries) and not layout:
            rows, entries = entries, []
        if entries:
            break
    if name == "folders" and (folder.flaws or folder.unlabelled):
        # Beside label files that couldn't be used, a single folder is no class.
        entries = entries if len({entry.record.label for entry in entries}) > 1 else []
        folder.notes += folder.unlabelled
    found: dict[str, Entry] = {}
    for entry in [*pair_masks(folder, entries), *rows]:
        record = entry.record
        if earlier := found.get(record.path):
            found[record.path] = earlier._replace(record=joined(earlier.record, record))
        elif _labelled(record):
            found[record.path] = entry
    for path, entry in found.items() if name != "folders" else ():
        top = own_folders(folder.relative(path))
        if top and not entry.record.client and SITE.match(top[0]):
            found[path] = entry._replace(record=replace(entry.record, client=top[0]))
    if unused := [path for path in folder.images if path not in found]:
        examples = ", ".join(map(folder.relative, unused[:3])) + ", ..." * (len(unused) > 3)
        folder.notes.append(f"Images left out for lack of labels: {len(unused):,} ({examples}).")
    return name, [found[path] for path in sorted(found)]


def _labelled(record: Record) -> bool:
    return bool(record.label or record.mask or record.boxes is not None)


def _checked(folder: Folder, entries: list[Entry], decode: bool) -> Iterator[Record | None]:
    check = partial(checked, folder, decode=decode)
    with ThreadPoolExecutor(min(8, os.cpu_count() or 1)) as pool:
        for start in range(0, len(entries), 256):
            # Threads pay only where decoding, which releases the GIL, takes most of the time.
            first = entries[start].record.path
            large = os.path.isfile(first) and os.path.getsize(first) > 100_000
            yield from (pool.map if large else map)(check, entries[start : start + 256])


def _unify_case(folder: Folder, records: list[Record]) -> None:
    """Read "Nevus" and "nevus" as one name. Single letters differ: they may be an alphabet."""
    for field in ("label", "client", "group"):
        usual: dict[str, str] = {}
        renamed = {}
        for name, _ in Counter(getattr(r, field) or "" for r in records).most_common():
            if len(name) > 1 and usual.setdefault(name.casefold(), name) != name:
                renamed[name] = usual[name.casefold()]
        for name in list(renamed)[:3]:
            folder.notes.append(f"The {field} {name!r} is read as {renamed[name]!r}.")
        for i, record in enumerate(records):
            if name := renamed.get(getattr(record, field)):
                records[i] = replace(record, **{field: name})
                if field == "label" and record.boxes:
                    boxes = tuple(box._replace(label=name) for box in record.boxes)
                    records[i] = replace(records[i], boxes=boxes)


def _leaks(records: list[Record]) -> Iterator[str]:
    splits = defaultdict(set)
    for record in records:
        if record.group:
            splits[record.client, record.group].add(record.split or "train")
    if both := [group for (_, group), names in splits.items() if len(names) > 1]:
        yield f"Patients or lesions in more than one split: {len(both):,} (such as {both[0]})."

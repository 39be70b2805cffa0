"""Mask files: how those of one image are merged, and what their values mean."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations

import numpy as np

from thinwire._base.files import read_text
from thinwire._base.tables import read_sheet
from thinwire.errors import InputError
from thinwire.vision.decode import COLOUR, ImageError, mask_values
from thinwire.vision.images import IGNORE, Mask, Record
from thinwire.vision.readers._folder_doubts import doubts
from thinwire.vision.readers.account import some
from thinwire.vision.readers.classes import read_classes
from thinwire.vision.readers.columns import FOLDER, key_of
from thinwire.vision.readers.folder import HEALTHY, SITE, Entry, Folder, MaskFile, own_folders
from thinwire.vision.readers.pairing import mask_stem, spread

_NAME_KEYS = ("class", "classname", "classnames", "name", "label", "labelname")
_VALUE_KEYS = ("pixelvalue", "value", "id", "index", "classid", "labelid")
_MAX_CLASS_TABLE = 1 << 20


def read_masks(folder: Folder) -> list[Entry]:
    """Images whose labels are masks, which `pair_masks` adds, and perhaps their folders."""
    images = folder.images if folder.masks else []
    labels = _folder_classes(folder) if len(folder.mask_files) > len(folder.unpaired) else {}
    return [Entry(Record(path, labels.get(path), folder.split_of(path))) for path in images]


def _folder_classes(folder: Folder) -> dict[str, str | None]:
    """The images' classes, if their folders are a few words and not, say, patients' numbers."""
    num_notes = len(folder.notes)
    records = [entry.record for entry in read_classes(folder)]
    labels = {record.path: record.label for record in records}
    names = set(map(str, labels.values()))
    words = not any(re.search(r"\d", name) or SITE.match(name) for name in names)
    fitting = words and len(labels) == len(folder.images) and 2 <= len(names) <= len(labels) / 3
    checks = fitting and folder.rules.doubts_folders and folder.chosen.label != FOLDER
    doubt = next(doubts(folder, records), "") if checks else ""
    if fitting and not doubt:
        return labels
    del folder.notes[num_notes:]
    if doubt:
        folder.notes.append(f"The folders give no classes without --label {FOLDER}: {doubt}.")
    return {}


def pair_masks(folder: Folder, entries: list[Entry]) -> list[Entry]:
    """Give images the mask files that have their names, unless the labels name masks already."""
    if not folder.masks or any(entry.record.mask for entry in entries):
        return entries
    if not folder.rules.judges_masks_by_content:
        return _paired_by_stem(folder, entries)
    for path, problem in folder.unpaired.items():
        folder.flaw(path, problem, skipped=True)
        remedy = "Add the images, or name the masks' folder or ending with --masks"
        folder.fail(path, ["segmentation"], f"{path}: {problem}", remedy)
    if doubt := _unlike_kinds(folder):
        for image in folder.mask_files:
            folder.fail(image, ["segmentation"], f"{image}: {doubt[0]}", doubt[1])
        return entries
    labelled = {entry.record.path for entry in entries} | folder.excluded
    others = [path for path in folder.mask_files if path not in labelled]
    entries = [*entries, *(Entry(Record(path, split=folder.split_of(path))) for path in others)]
    paired, healthy = [], _healthy_folders(folder, [entry.record for entry in entries])
    for entry in entries:
        if os.path.dirname(entry.record.path) in healthy and not entry.record.boxes:
            entry = entry._replace(record=replace(entry.record, mask=Mask()))
        if files := sorted(folder.mask_files.get(entry.record.path, ()), key=lambda f: f.value):
            layers = tuple((file.path, file.value) for file in files)
            mask = Mask(files[0].path, layers=layers if files[1:] or files[0].value else ())
            entry = entry._replace(record=replace(entry.record, mask=mask))
        paired.append(entry)
    if healthy:
        places = some(sorted(map(folder.relative, healthy)))
        folder.notes.append(f"Images that have no mask and count as background: those in {places}.")
    if several := [files for files in folder.mask_files.values() if files[1:]]:
        names = some([folder.relative(file.path) for file in several[0]])
        how = "" if several[0][0].value else " For a class each, give their names as --masks A,B."
        folder.notes.append(f"Images whose masks are merged: {len(several):,} ({names}).{how}")
    return paired


def _healthy_folders(folder: Folder, records: Sequence[Record]) -> set[str]:
    """The folders called "normal" or the like that have no masks, unless their split has none."""
    splits = {os.path.dirname(record.path): record.split for record in records}
    masked = {os.path.dirname(path) for path in folder.mask_files}
    names = {place: own_folders(folder.relative(f"{place}/")) for place in splits}
    healthy = {
        place for place in splits.keys() - masked if any(map(HEALTHY.fullmatch, names[place]))
    }
    unannotated = {splits[p] for p in splits.keys() - healthy} - {splits.get(p) for p in masked}
    return {place for place in healthy if splits[place] not in unannotated}


def _unlike_kinds(folder: Folder) -> tuple[str, str] | None:
    """The problem and its remedy, if the images have masks that merging would spoil."""
    mixed = []
    for files in folder.mask_files.values():
        if len(kinds := {file.kind: file for file in files if not file.value}) > 1:
            mixed.append(list(kinds.values())[:8])
    problems = [_clash(files) for files in spread(mixed, 6)]
    if 2 * sum(map(bool, problems)) < max(1, len(problems)):
        return None
    folders, endings = zip(*(file.kind for file in mixed[0]), strict=True)
    names = dict.fromkeys(filter(None, folders if len(set(folders)) > 1 else endings))
    return (
        f"its masks are of different kinds, as {next(filter(None, problems))}",
        f"Choose with --masks {' or --masks '.join(names)}, or give several with commas for a "
        "class each",
    )


def _clash(files: Sequence[MaskFile]) -> str:
    try:
        masks = [(file.path, mask_values(file.path)) for file in files]
    except ImageError:
        return ""
    masks.sort(key=lambda pair: np.count_nonzero(pair[1]))
    for (inner, small), (outer, large) in combinations(masks, 2):
        if small.shape != large.shape:
            return f"{inner} and {outer} differ in size"
        both, area = (small != 0) & (large != 0), np.count_nonzero(small)
        if both.sum() > 0.8 * area and np.count_nonzero(large) >= 2 * area:
            return f"{outer} would cover {inner}"
        ours, theirs = (np.where(values[both] == 255, 1, values[both]) for values in (small, large))
        if (ours != theirs).sum() > 0.1 * area:
            return f"{inner} and {outer} give the same pixels other values"
    return ""


def _paired_by_stem(folder: Folder, entries: list[Entry]) -> list[Entry]:
    """The rule of the runs that versions 0.3 and 0.4 have stored."""
    masks = defaultdict(list)
    for mask in folder.masks:
        with folder.reading(mask):
            masks[folder.index.find(mask_stem(mask), mask)].append(mask)
    paired = []
    for entry in entries:
        found = masks[entry.record.path]
        if len(found) == 1:
            entry = entry._replace(record=replace(entry.record, mask=Mask(found[0])))
        elif found:
            folder.flaw(entry.record.path, f"several masks, none used: {', '.join(found)}")
        paired.append(entry)
    return paired


def name_values(folder: Folder, records: list[Record]) -> tuple[str, ...]:
    """Fill in the class index of each mask's values, and return the class names.

    Without a list of names, a class is named after its value, so that sites agree on it.
    """
    held = {frozenset(record.mask.index) for record in records if record.mask}
    if not held:
        return ()
    values = sorted(frozenset().union(*held) - {0})
    names = {0: "background"} | (folder.mask_names or _listed_names(folder) or _table_names(folder))
    if folder.rules.judges_masks_by_content and len(names) == 1 and _number_objects(records):
        names |= dict.fromkeys(values, "object")
        folder.notes.append(
            "The masks number their objects from 1, so all are read as one class. If the numbers "
            "are classes, list their names in class_names.txt."
        )
    elif folder.rules.judges_masks_by_content and len(names) == 1 and _on_white(records, values):
        names = {255: "background", 0: "object" if values == [255] else "object 0"}
        folder.notes.append("The masks are white all around, so 255 is read as the background.")
    binary = set(values) <= {1, 255} and not any({1, 255} <= each for each in held)
    if 255 in values and 255 not in names:
        if binary and (len(names) <= 2 or values == [255]):
            names = names if len(names) <= 2 else {0: "background"}
            names[255] = names.get(1, "object")
            folder.notes.append("Masks hold only 0 and 255: 255 is read as the object.")
        elif values[0] < 32 or len(names) > 1:  # in 0, 128, 255 it is a grey level like the others
            values.remove(255)
            folder.notes.append("Mask pixels of 255 count in neither loss nor scores.")
    for value in values:
        if value >= COLOUR:
            names.setdefault(value, f"#{value - COLOUR:06x}")
        elif value > 0:
            names.setdefault(value, "object" if value in (1, 255) else f"object {value}")
    classes = tuple(dict.fromkeys(names.values()))
    if len(classes) > IGNORE:
        raise InputError(
            f"{folder.root}: the masks have {len(classes)} classes, and the limit is {IGNORE}. "
            "Save them as PNG with one value for each class"
        )
    index = {value: classes.index(name) for value, name in names.items()}
    for i, record in enumerate(records):
        if record.mask:
            own = {value: index.get(value, IGNORE) for value in record.mask.index}
            records[i] = replace(record, mask=replace(record.mask, index=own))
    return classes


def _number_objects(records: Sequence[Record]) -> bool:
    """Whether the masks count 1, 2, 3 and so on, each up to its own end. Classes leave gaps."""
    held = [set(record.mask.index) - {0} for record in records if record.mask]
    ends = [len(values) for values in held if values and max(values) == len(values)]
    return len(set(ends)) >= 3 and max(ends) >= 5 and len(ends) >= 0.9 * sum(map(bool, held))


def _on_white(records: Sequence[Record], values: Sequence[int]) -> bool:
    """Whether masks of grey levels have white all along their borders."""
    if 255 not in values or values[0] < 32:
        return False
    paths = [record.mask.path for record in records if record.mask and record.mask.path]
    masks = map(mask_values, spread(paths))
    borders = (np.concatenate([x[0], x[-1], x[:, 0], x[:, -1]]) for x in masks)
    return bool(paths) and all((border == 255).mean() > 0.9 for border in borders)


def _table_names(folder: Folder) -> dict[int, str]:
    """Names from a table with each class's value or colour, such as Roboflow's _classes.csv."""
    names: dict[int, str] = {}
    for file in folder.files(".csv") if folder.rules.judges_masks_by_content else ():
        try:
            first, *rows = read_sheet(file, words=True, limit=_MAX_CLASS_TABLE).rows
            keys = [key_of(cell) for cell in first.cells]
            name = next(keys.index(key) for key in _NAME_KEYS if key in keys)
            forms = [["r", "g", "b"], ["red", "green", "blue"], *([key] for key in _VALUE_KEYS)]
            columns = next([keys.index(k) for k in form] for form in forms if {*form} <= {*keys})
            own = {colour_value([int(row.at(i)) for i in columns]): row.at(name) for row in rows}
        except (ValueError, StopIteration):
            continue
        if file not in folder.used and len(set(own.values())) == len(rows) <= IGNORE:
            names = own | names
            folder.used.add(file)
            folder.unclear.pop(file, None)
    return names


def colour_value(numbers: Sequence[int]) -> int:
    """A number, or red, green and blue, as `mask_values` gives them."""
    if len(set(numbers)) == 1:
        return numbers[0]
    red, green, blue = numbers
    return COLOUR | red << 16 | green << 8 | blue


def _listed_names(folder: Folder) -> dict[int, str]:
    """Names from a list with one a line, or from CVAT's lines of `name:r,g,b::`."""
    files = folder.files("/class_names.txt", "/classes.txt", "/labelmap.txt")
    folder.used.update(files[:1])
    lines = [line.strip() for line in read_text(files[0]).splitlines()] if files else []
    lines = [line for line in lines if line and line[0] != "#" and line != "__ignore__"]
    names = {}
    for value, line in enumerate(lines, start=len(lines) == 1):
        names[value] = line.partition(":")[0]
        if colour := re.search(r":(\d+),(\d+),(\d+)", line):
            names[colour_value([int(number) for number in colour.groups()])] = names[value]
    return names

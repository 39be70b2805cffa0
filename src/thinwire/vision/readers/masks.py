"""Mask files: which image each belongs to, and what its values mean."""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import replace

from thinwire._base.files import read_text
from thinwire.errors import InputError
from thinwire.vision.decode import COLOUR
from thinwire.vision.images import IGNORE, Mask, Record
from thinwire.vision.readers.folder import Entry, Folder, mask_stem


def read_masks(folder: Folder) -> list[Entry]:
    """Images whose only labels are masks, which `pair_masks` adds."""
    images = folder.images if folder.masks else []
    return [Entry(Record(path, split=folder.split_of(path))) for path in images]


def pair_masks(folder: Folder, entries: list[Entry]) -> list[Entry]:
    """Give images the mask files that have their names, unless the labels name masks already."""
    if not folder.masks or any(entry.record.mask for entry in entries):
        return entries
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
    names = {0: "background"} | (folder.mask_names or _listed_names(folder))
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
            red, green, blue = map(int, colour.groups())
            key = red if red == green == blue else COLOUR | red << 16 | green << 8 | blue
            names[key] = names[value]
    return names

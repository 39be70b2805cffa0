"""The account of a reading: each file, column and key was used, or is named.

These checks look at what came out, and know no tool's export. So they also hold for a format that
no reader has heard of.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence

from thinwire.errors import InputError, nearest
from thinwire.vision.images import Record
from thinwire.vision.readers._path_ids import HOW_TO_MATCH
from thinwire.vision.readers.columns import FOLDER, column_name, key_of
from thinwire.vision.readers.folder import Folder, is_picture, stem

EXPORTS = "COCO, Pascal VOC, YOLO, or a CSV table with the columns image and label"

SPLIT_NOT_READ = (
    "The data seem to have a split of their own, which is not read. To keep it, list the images' "
    "names in train.txt and test.txt."
)

_PROSE = re.compile(
    r"/(readme[^/]*|(licen[cs]e|attribution|copyright|citation|checksum|(md5|sha\d+)sum)s?)"
    r"(\.txt)?$"
    r"|\.(md|rst|html?|pdf|docx?|py|ipynb|sh|log|ini|md5|sha\d+|xmp|aae)$|/thumbs\.db$",
    re.I,
)
_BINARY_TABLE = re.compile(
    r"\.(xls[xmb]?|ods|numbers|parquet|arrow|feather|mat|np[yz]|h5|hdf5|pkl|pickle|tfrecords?"
    r"|db|sqlite3?|rds|sav|dta|[ct]sv\.\w+|jsonl?\.\w+)$",
    re.I,
)
_LABEL_NAME = re.compile(r"label|annot|ground.?truth|instances|diagnos", re.I)
_WORD = re.compile(r"""[^\s"',;|/\\<>:=\[\]{}()?]+""")
_LOOK = 1 << 18
"""Bytes at each end of a file in which image names are looked for."""

_MAX_KINDS = 12


def some(names: Sequence[str], most: int = 3) -> str:
    """The first few names.

    >>> some(["a", "b", "c", "d", "e"])
    'a, b, c and 2 more'
    """
    rest = f" and {len(names) - most:,} more" if names[most:] else ""
    return ", ".join(names[:most]) + rest


def is_prose(path: str) -> bool:
    """Whether a file is a README, a licence, a program or the like."""
    return bool(_PROSE.search(path))


def unread_labels(folder: Folder, records: Sequence[Record] = ()) -> dict[str, str]:
    """The files that may hold labels and gave none, each with the reason to think so."""
    found = dict(folder.unclear)
    for file, columns in folder.open_columns.items():
        if file not in found and not any(_agrees(column, records) for column in columns):
            found[file] = (
                f"no column is known to hold the classes. If one of {some(columns, 12)} does, "
                f"name it with --label{folder.hints.get(file, '')}"
            )
    stems = set(map(stem, folder.images))
    classes = {record.label.casefold() for record in records if record.label}
    for file in folder.others:
        if file not in folder.used and file not in found:
            relative = folder.relative(file)
            if not _PROSE.search(f"/{relative}") and (why := _sign(file, relative, stems, classes)):
                found[file] = why
    return found


def _agrees(column: str, records: Sequence[Record]) -> bool:
    """Whether a column divides the images just as their folders do."""
    name = column_name(column)
    pairs = {(r.columns[name], r.label) for r in records if name in r.columns}
    return 1 < len(pairs) == len({a for a, _ in pairs}) == len({b for _, b in pairs})


def _sign(file: str, relative: str, stems: Collection[str], classes: Collection[str]) -> str:
    if stem(os.path.splitext(file)[0]) in stems:
        return "is named after an image, but its format is not read"
    if _BINARY_TABLE.search(file):
        return "may be a table of labels, but its format is not read"
    text = ends(file).casefold()
    if not text.strip() and file.lower().endswith((".csv", ".tsv", ".json", ".jsonl", ".xml")):
        return "is empty, as after an export that failed"
    words = words_of(text)
    named = sum(map(is_picture, words)) + sum(len(word) > 4 and word in stems for word in words)
    # Short names such as "7" are in any file, so they count only if half of the images are there.
    numbered = sum(word in stems for word in words) >= max(4, min(len(stems) / 2, 200))
    if named >= min(2, max(1, len(stems))) or numbered:
        return "names images, but its format is not read"
    lists_the_folders = classes and all(name in text for name in classes)
    if _LABEL_NAME.search(relative) and not (lists_the_folders and len(words) < len(stems) + 9):
        return "is called like a label file, but its format is not read"
    return ""


def words_of(text: str) -> set[str]:
    """The distinct names and numbers in a text of any format."""
    return set(_WORD.findall(text))


def ends(file: str) -> str:
    """The text at both ends of a file; "" if it can't be read."""
    try:
        with open(file, "rb") as stream:
            data = stream.read(_LOOK)
            stream.seek(max(len(data), stream.seek(0, os.SEEK_END) - _LOOK))
            data += b"\n" + stream.read(_LOOK)
    except OSError:
        return ""
    return data.replace(b"\0", b"").decode(errors="replace")  # zeros are half of UTF-16


def causes(folder: Folder, unread: dict[str, str]) -> str:
    """Indented lines on why files gave no labels: what a reader found wrong, or else `unread`."""
    flaws = sorted(set(folder.flaws), key=lambda flaw: (not flaw.skipped, flaw))
    lines = [f"{flaw.file}: {flaw.problem}" for flaw in flaws[:3]]
    broken = {flaw.file for flaw in flaws}
    unread = unread | folder.passed_over
    rest = {file: why for file, why in unread.items() if folder.relative(file) not in broken}
    for files in _kinds(folder, rest)[:_MAX_KINDS]:
        others = f" (like {len(files) - 1:,} more)" if files[1:] else ""
        lines.append(f"{folder.relative(files[0])}{others}: {rest[files[0]]}")
    return "".join(f"\n  {line}" for line in lines)


def refuse_guess(folder: Folder, records: Sequence[Record]) -> None:
    """Raise `InputError` if folder names became classes beside labels that weren't understood."""
    if unread := unread_labels(folder, records):
        names = sorted({record.label or "" for record in records})
        raise InputError(
            f"{folder.root}: the labels seem to be in files that were not understood."
            f"{causes(folder, unread)}\nExport the labels as {EXPORTS}. If the folders "
            f"({some(names)}) are the classes, give --label {FOLDER}"
        )


def check_chosen(folder: Folder) -> None:
    """Raise `InputError` for a chosen column that no table has."""
    known = {key_of(name): name for name in folder.columns}
    for option in ("label", "image", "group"):
        name = getattr(folder.chosen, option)
        if name is None or key_of(name) in known or (name == FOLDER and option != "image"):
            continue
        if option == "group" and folder.chosen.is_pattern(folder.columns):
            continue
        if option == "label":  # it may list the columns of several findings
            name = next((part for part in name.split(",") if key_of(part) not in known), None)
            if name is None:
                continue
        hint = nearest(name, list(known.values())[:50]) if known else "no table names these images"
        if option == "group":
            hint += f"\n{HOW_TO_MATCH}"
        raise InputError(f"--{option} {name}: no such column; {hint}{causes(folder, {})}")


def leftovers(folder: Folder, records: Sequence[Record]) -> Iterator[str]:
    """Notes on all that is neither in the records nor among the flaws."""
    taken = {r.path for r in records} | {r.mask.path for r in records if r.mask} | folder.used
    taken |= {path for r in records if r.mask for path, _ in r.mask.layers}
    flawed = {flaw.file for flaw in folder.flaws}

    def left(files: Iterable[str]) -> list[str]:
        names = (folder.relative(file) for file in files if file not in taken)
        return [name for name in names if name not in flawed]

    for file, why in folder.passed_over.items():
        yield f"{folder.relative(file)} is not read: {why}."
    if images := left(file for file in folder.images if file not in folder.excluded):
        examples = ", ".join(images[:3]) + ", ..." * (len(images) > 3)
        yield f"Images left out for lack of labels: {len(images):,} ({examples})."
    if images := left(sorted(folder.excluded)):
        yield f"Images left out because the YAML file lists them in no split: {some(images)}."
    if masks := left(folder.masks):
        yield f"Masks that are not used: {some(masks)}."
    if previews := left(folder.previews):
        yield f"Previews, superpixels and instance masks that are not used: {some(previews)}."
    unread = {} if folder.chosen.label == FOLDER else unread_labels(folder, records)
    taken |= folder.tables_of_lesions - unread.keys()
    taken |= folder.passed_over.keys()
    others = [file for file in folder.others if left([file])]
    if suspects := [file for file in others if file in unread]:
        yield f"Files that may hold labels but are not used: {_listed(folder, suspects)}."
    if rest := [file for file in others if file not in unread]:
        yield f"Other files that are not used: {_listed(folder, rest)}."
    names = [os.path.basename(file) for file in others if not _PROSE.search(file)]
    lists = {"train", "test"} <= set(map(folder.split_in, names)) or "split" in " ".join(names)
    if lists and not any(record.split for record in records):
        yield SPLIT_NOT_READ
    for where, keys in folder.unused_keys.items():
        if keys:
            yield f"Keys of {where} that are not used: {some(sorted(keys), 40)}."
    if outside := [record.path for record in records if record.outside]:
        yield (
            f"Images that are read from outside {folder.root}: {some(outside)}. Reports don't "
            "show them."
        )
    labels = [record.label for record in records if record.label]
    if len(labels) >= 20 and len(set(labels)) > 0.8 * len(labels):
        yield (
            f"{len(labels):,} images have {len(set(labels)):,} different classes. If these are "
            "names, captions or measurements, choose another column with --label."
        )


def _kinds(folder: Folder, files: Iterable[str]) -> list[list[str]]:
    """The files one by one, except that many with one top folder and ending go together."""
    kinds = defaultdict(list)
    for file in files:
        top, inside, _ = folder.relative(file).partition("/")
        kinds[top * bool(inside), os.path.splitext(file)[1].lower()].append(file)
    return [k for same in kinds.values() for k in ([same] if same[5:] else [[f] for f in same])]


def _listed(folder: Folder, files: Sequence[str]) -> str:
    kinds = _kinds(folder, files)
    names = [folder.relative(k[0]) + f" and {len(k) - 1:,} like it" * (len(k) > 1) for k in kinds]
    return some(names, 4 * _MAX_KINDS)

"""What speaks against taking folders for classes or sites."""

from __future__ import annotations

import filecmp
import hashlib
import math
import os
import random
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from thinwire._base.files import read_text
from thinwire._base.system.names import slashed
from thinwire._base.tables import read_sheet
from thinwire.vision._fingerprints import fingerprints
from thinwire.vision.images import Record, in_order
from thinwire.vision.readers._copies import copies_of_originals
from thinwire.vision.readers._identities import id_of_folder
from thinwire.vision.readers.account import is_prose, some
from thinwire.vision.readers.columns import BLANK, Chosen, roles_of
from thinwire.vision.readers.documents import MAX_LABEL_FILE, parse_json
from thinwire.vision.readers.folder import SITE, Folder, split_in
from thinwire.vision.readers.table import may_name_classes

_PART = re.compile(r"(study|slide|visit|series|scan|session|video|fold)[ _-]?\d+([ _.-].*)?", re.I)
_VERSION = re.compile(
    r"(orig(inal)?|aug(mented)?|raw|(pre)?processed|colou?r|gr[ae]y(scale)?|segmented|cropped"
    r"|resized)s?([ _-]*(images?|data(set)?))?",
    re.I,
)
_STATISTIC = re.compile(r"(^|[\W_])(epoch|step|loss|acc|accuracy|lr|count|total)s?([\W_]|$)", re.I)
_FRACTION = re.compile(r"-?\d*[.,]\d*[1-9]\d*(e.*)?")
_NO_LABELS = ("split", "client")
_LEVELS = {"label": "class", "client": "site"}

_MAX_SHARED = 0.1
"""The share of a folder's photos that may also be in others. Real sets have a few by mistake."""

_MIN_COPIED = 0.9
"""The share of a nested copy's images that also lie beside it. A download may lack a few."""


class _Repeats(NamedTuple):
    """Photos that have several files.

    Attributes:
        families: the positions of each photo's files.
        weight: the number of photos that each stands for, if only a sample was compared.
        fewest: the number of them that is no accident.
    """

    families: list[list[int]]
    weight: float = 1
    fewest: int = 3


def doubts(folder: Folder, records: Sequence[Record]) -> Iterator[str]:
    """Reasons why the records' folders may not be what they were taken for, the cheapest first."""
    yield from _names_of_other_things(records)
    yield from _unused_tables(folder, records)
    yield from shared_photos(folder, records)


def nested_copy(folder: Folder) -> str:
    """Advice if a subfolder repeats the folders beside it, as in some downloads. Else empty."""
    images = {tuple(folder.relative(path).split("/")): path for path in folder.images}
    twins: dict[tuple[str, ...], dict[str, str]] = defaultdict(dict)
    for parts, path in images.items():
        # The copy may lie one or two folders deep, and has at least one folder of its own.
        for start in range(len(parts) - 2):
            for end in range(start + 1, min(start + 3, len(parts) - 1)):
                if twin := images.get(parts[:start] + parts[end:]):
                    twins[parts[:end]][path] = twin
    for place in sorted(twins, key=lambda place: -len(twins[place])):
        pairs = list(twins[place].items())
        size = len(folder.images_under(f"{slashed(folder.root)}/{'/'.join(place)}"))
        sample = pairs[:: len(pairs) // 8 + 1]
        if len(pairs) < _MIN_COPIED * size or not all(_have_same_bytes(*x) for x in sample):
            continue
        advice = "Move it elsewhere"
        if size + len(pairs) == len(images):  # so it has all that the others have
            advice = f"Give only that subfolder, {folder.root.joinpath(*place)}"
        return f"{'/'.join(place)} is a copy of the folders beside it. {advice}"
    return ""


def _have_same_bytes(path: str, other: str) -> bool:
    with suppress(OSError):
        return filecmp.cmp(path, other, shallow=False)
    return False


def _names_of_other_things(records: Sequence[Record]) -> Iterator[str]:
    classes = in_order(record.label for record in records)
    sites = in_order(record.client for record in records)
    cases = [name for name in classes if id_of_folder(name) or _PART.fullmatch(name)]
    if 2 * len(cases) > len(classes):
        yield f"the folders {some(cases)} are named like patients or parts of a set, not classes"
    if classes[1:] and all(map(SITE.match, classes)):
        yield f"the folders {some(classes)} are named like sites, not classes"
    versions = [name for name in sites if _PART.fullmatch(name) or _VERSION.fullmatch(name)]
    if 2 * len(versions) > len(sites) > 1:
        yield f"the folders {some(versions)} are named like parts or versions of a set, not sites"
    for field, noun in ("group", "patients"), ("client", "sites"):
        pairs = {(record.label, getattr(record, field)) for record in records}
        alike = all(str(label).casefold() == str(other).casefold() for label, other in pairs)
        one_each = field == "group" and 4 <= len(pairs) == len(classes) <= len(records) / 2
        if classes[1:] and (alike or (one_each and len({p for _, p in pairs}) == len(pairs))):
            yield f"the folders {some(classes)} hold one of the data's {noun} each"


def _unused_tables(folder: Folder, records: Sequence[Record]) -> Iterator[str]:
    """Tables that name no image may still label them: by patient, by coordinates, or in order."""
    classes = {str(record.label).casefold() for record in records}
    for file in folder.files(".csv", ".tsv", ".tab", ".txt", ".json", ".jsonl", ".ndjson"):
        name = folder.relative(file)
        if file in folder.used or is_prose(f"/{name}"):
            continue
        try:
            columns = _columns(file, classes)
        except ValueError:
            continue
        if labels := [key for key, cells in columns.items() if _could_label(key, cells, classes)]:
            yield f"{name} names no image, but may have their labels in {some(labels, 12)}"
        for key, cells in columns.items():
            listed = classes.intersection(map(str.casefold, cells))
            if "patient" in roles_of([key], Chosen()) and 2 * len(listed) > len(classes):
                yield f"{name} has their names in its column {key!r}"


def _columns(file: str, folders: set[str]) -> dict[str, list[str]]:
    """The cells of a table by column; none if the file is no table."""
    if file.lower().endswith(".json"):
        return _columns_of_json(parse_json(read_text(file, limit=MAX_LABEL_FILE)), folders)
    if file.lower().endswith((".jsonl", ".ndjson")):
        lines = read_text(file, limit=MAX_LABEL_FILE).split("\n")
        return _columns_of_json([parse_json(line) for line in lines if line.strip()], folders)
    plain = file.lower().endswith(".txt")
    rows = read_sheet(file, words=not plain, limit=MAX_LABEL_FILE).rows
    widths = [len(row.cells) for row in rows]
    if not rows or (plain and len(set(widths)) > 1):
        return {}
    top = widths.index(max(widths[:5]))  # below a title
    columns: dict[str, list[str]] = defaultdict(list)
    for row in rows[top + 1 :]:
        for name, cell in zip(rows[top].cells, row.cells, strict=False):
            columns[name].append(cell)
    return columns


def _columns_of_json(value: Any, folders: set[str]) -> dict[str, list[str]]:
    if isinstance(value, dict):
        if 2 * len(folders & {key.casefold() for key in value}) > len(folders):
            value = [
                row if isinstance(row, dict) else {"its values": row} for row in value.values()
            ]
        else:
            value = max((x for x in value.values() if isinstance(x, list)), key=len, default=[])
    columns: dict[str, list[str]] = defaultdict(list)
    for row in value if isinstance(value, list) else ():
        for key, cell in row.items() if isinstance(row, dict) else ():
            columns[key].append(str(cell))
    return columns


def _could_label(name: str, cells: Sequence[str], classes: set[str]) -> bool:
    """Whether a column repeats a few values, other than the folders' names."""
    filled = [cell.casefold() for cell in cells if cell.lower() not in BLANK]
    values = set(filled)
    if not 1 < len(values) <= 0.75 * len(filled) or values == classes or all(map(split_in, values)):
        return False
    if not name or _STATISTIC.search(name) or roles_of([name], Chosen()).keys() & _NO_LABELS:
        return False
    return may_name_classes(name) and not any(_FRACTION.fullmatch(value[:30]) for value in values)


def shared_photos(folder: Folder, records: Sequence[Record]) -> Iterator[str]:
    """Folders that have many photos in common. A few equal files are only noted."""
    levels = {field: Counter(getattr(record, field) for record in records) for field in _LEVELS}
    if all(len(sizes) < 2 for sizes in levels.values()):
        return
    for search in _equal_files, _named_copies, _equal_pictures:
        families, weight, fewest = search(records)
        for field, sizes in levels.items():
            owners = [{getattr(records[i], field) for i in places} for places in families]
            shared = [(f, own) for f, own in zip(families, owners, strict=True) if len(own) > 1]
            counts = Counter(name for _, own in shared for name in own)
            many = {n for n, k in counts.items() if fewest <= k > _MAX_SHARED * sizes[n] / weight}
            if not (shared and (many or search is _equal_files)):
                continue
            places = next((places for places, own in shared if own & many), shared[0][0])
            files = {getattr(records[i], field): folder.relative(records[i].path) for i in places}
            pair = " and ".join(list(files.values())[:2])
            if many:
                yield f"the same photos are in several {_LEVELS[field]} folders (such as {pair})"
                return
            folder.notes.append(
                f"Photos that are in several {_LEVELS[field]} folders: {len(shared):,} (such as "
                f"{pair})."
            )


def _named_copies(records: Sequence[Record]) -> _Repeats:
    return _Repeats(list(copies_of_originals(records)))


def _equal_files(records: Sequence[Record]) -> _Repeats:
    by_size, by_digest = defaultdict(list), defaultdict(list)
    for i, record in enumerate(records):
        with suppress(OSError):
            by_size[os.path.getsize(record.path)].append(i)
    for i in sorted(i for size, own in by_size.items() if size and own[1:] for i in own):
        with suppress(OSError), open(records[i].path, "rb", buffering=0) as file:
            digest = hashlib.sha256()
            while piece := file.read(1 << 16):
                digest.update(piece)
            by_digest[digest.digest()].append(i)
    return _Repeats([own for own in by_digest.values() if _is_one_photo(records, own)])


def _equal_pictures(records: Sequence[Record]) -> _Repeats:
    """Resized, converted and grey copies under any name.

    If every photo is there twice, 32 pairs are expected in a sample of this size.
    """
    size = min(len(records), max(200, 8 * math.isqrt(len(records))))
    sample = sorted(random.Random(0).sample(range(len(records)), size))
    prints = fingerprints([records[i] for i in sample])
    first = list(range(size))
    for row, earlier in prints.near(slice(None), slice(None)):
        if len(same := prints.same(row, earlier)):
            first[row] = first[same[0]]
    families = defaultdict(list)
    for row, i in zip(first, sample, strict=True):
        families[row].append(i)
    photos = [own for own in families.values() if _is_one_photo(records, own)]
    return _Repeats(photos, (len(records) / size) ** 2, fewest=5)


def _is_one_photo(records: Sequence[Record], places: Sequence[int]) -> bool:
    """A picture that repeats within a folder is rather a blank tile, or a simple drawing."""
    return 1 < len(places) == len({os.path.dirname(records[i].path) for i in places})

"""Signs that the groups which the user has chosen are not the patients.

Any group ends the warning that the data name no patients. A wrong one, such as a folder for each
magnification, would thus hide a leak. A doubt only warns, and the groups stay as they were given.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import cache
from posixpath import basename, dirname

from thinwire._base.system.shell import quote
from thinwire.vision.images import Record
from thinwire.vision.readers._identities import id_key, id_of_folder
from thinwire.vision.readers._path_ids import HOW_TO_MATCH
from thinwire.vision.readers._placeholder_ids import says_unknown
from thinwire.vision.readers.columns import BLANK, FOLDER, PATH, Chosen, Kind, kind_of, roles_of
from thinwire.vision.readers.folder import Folder, stem

_MIN_PATIENTS = 6
"""Folds, magnifications and views come in up to five."""

_FOLDER_ABOVE = quote(f"{PATH}([^/]+)/[^/]+/[^/]+$")
_LAST_NUMBER = re.compile(r"\d+\D*$")

_Key = Callable[[Record], Hashable]


def notes_on_chosen_groups(folder: Folder, records: Sequence[Record]) -> list[str]:
    """A warning with the first doubt, if there is one."""
    if not (named := [record for record in records if record.has_patient]):
        return []
    # A manifest that was written with --group folder has those folders as its patients.
    by_folder = folder.chosen.group == FOLDER or all(map(_is_grouped_by_folder, named))
    if folder.chosen.group is None and not by_folder:
        return []
    advice = HOW_TO_MATCH
    doubt = _doubt_on_number(named)
    if not doubt and by_folder and (doubt := _doubt_on_folders(named)):
        advice = f"If the folders above are the patients, give --group {_FOLDER_ABOVE}"
    doubt = doubt or next(_doubts_on_members(folder, named, by_folder), None)
    if not doubt:
        return []
    return [
        f"The groups may not be the patients, since {doubt}. Scores are too high if a patient is "
        f"on both sides. {advice}."
    ]


def _is_grouped_by_folder(record: Record) -> bool:
    return "/" in (record.group or "") and dirname(record.path).endswith(f"/{record.group}")


def _group(record: Record) -> str | None:
    return record.group


def _divided(records: Sequence[Record], whole: _Key, part: _Key) -> list[bool]:
    """For each value of `whole` other than None, whether its images differ in `part`."""
    parts = defaultdict(set)
    for record in records:
        if (key := whole(record)) is not None:
            parts[key].add(part(record))
    return [len(values) > 1 for values in parts.values()]


def _doubt_on_number(records: Sequence[Record]) -> str | None:
    if not any(_divided(records, lambda record: (record.label, record.split), _group)):
        return "each of them holds a whole class or split"
    if _are_few(num_groups := len(set(map(_group, records))), len(records)):
        return f"there are only {num_groups:,} for {len(records):,} images"
    return None


def _are_few(num_groups: int, num_images: int) -> bool:
    """Categories stay few however many images there are."""
    return num_groups < max(_MIN_PATIENTS, math.sqrt(num_images) / 4)


def _doubt_on_folders(records: Sequence[Record]) -> str | None:
    def parent(record: Record) -> str:
        return dirname(dirname(record.path))

    def known_facts(record: Record) -> Hashable:
        return record.label, record.split, record.client

    if any(_divided(records, lambda record: id_key(basename(dirname(record.path))), _group)):
        return "folders of the same name count as different groups"
    if any(_divided(records, parent, _group)) and any(_divided(records, known_facts, parent)):
        return "their folders lie in further folders, which are no classes, splits or sites"
    return None


def _doubts_on_members(folder: Folder, records: Sequence[Record], by_folder: bool) -> Iterator[str]:
    by_path = by_folder or folder.chosen.is_pattern(folder.columns)
    # A table may well list one image for each patient.
    if len(set(map(_group, records))) == len(records) and (
        by_path or all(stem(record.group or "") == stem(record.path) for record in records)
    ):
        yield "each of them has one image"
    if any(_divided(records, lambda record: _named_patient(folder, record), _group)):
        yield "they divide the patients that a column or a folder names"
    series = _divided(records, _series, _group)
    if by_path and 2 * sum(series) > len(series) and not _are_few(len(series), len(records)):
        yield "they divide images whose names differ only in their last number"


def _series(record: Record) -> str | None:
    """What CNV-1016042-3.jpeg shares with its patient's other images. IMG_3.jpg has no such id."""
    start = _LAST_NUMBER.sub("", stem(record.path))
    return start if re.search(r"\d", start) else None


def _named_patient(folder: Folder, record: Record) -> Hashable:
    """The patient that the image would have without --group, at its site."""
    cell = record.columns.get(_patient_column(tuple(record.columns)) or "patient", "")
    names = [] if cell.lower() in BLANK or says_unknown(cell) else [cell]
    ids = filter(None, map(id_of_folder, folder.relative(record.path).split("/")[:-1]))
    names += [name for kind, name in ids if kind == Kind.FOLDER]
    return (id_key(names[0]), record.client) if names else None


@cache
def _patient_column(header: tuple[str, ...]) -> str | None:
    place = roles_of(header, Chosen()).get("patient")
    if place is None or kind_of("patient", header[place], Chosen()) != Kind.PATIENT:
        return None
    return header[place]

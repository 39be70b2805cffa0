"""One group for each image, from all patients, lesions and copies that the data name.

Ids are taken in the order of `Kind`. A photo and its copies join two patients. So does a lesion,
unless the data set numbers the lesions of each patient anew, as many do.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import cache
from typing import NamedTuple

from thinwire.vision.images import COPIES, Record
from thinwire.vision.readers._copies import KEPT_TOGETHER, copies_by_name, copies_of_originals
from thinwire.vision.readers._placeholder_ids import placeholders
from thinwire.vision.readers.account import some
from thinwire.vision.readers.columns import FOLDER, Kind
from thinwire.vision.readers.folder import Folder
from thinwire.vision.readers.names import tidy

_PATIENT_FOLDER = re.compile(
    r"((?:patient|pat|subject|subj|sub|participant|case)[ _-]?(?:id[ _-]?)?\d+)(?:[ _.-].*)?", re.I
)
_LESION_FOLDER = re.compile(r"lesion[ _-]?(?:id[ _-]?)?\d+", re.I)
_FAILED_FORMULA = re.compile(r"#(DIV/0!|NAME\?|NULL!|NUM!|REF!|VALUE!)")

_MAX_OWNERS = 3
"""An id with more patients is a number or a placeholder, and names no single lesion."""


class _Id(NamedTuple):
    """`site` is empty unless each site has ids of its own."""

    kind: Kind
    key: str
    site: str = ""

    @property
    def is_patient(self) -> bool:
        return self.kind < Kind.LESION


class _Groups:
    """Disjoint sets of images. Each is known by the first of its ids in their sorted order."""

    def __init__(self, num_images: int):
        self._ids: list[_Id | None] = [None] * num_images
        self._parents: dict[_Id, _Id] = {}

    def of(self, place: int) -> _Id | None:
        own = self._ids[place]
        return own and self._root(own)

    def has_patient(self, place: int) -> bool:
        return bool((group := self.of(place)) and group.is_patient)

    def patients(self, places: Iterable[int]) -> list[_Id]:
        return sorted({group for i in places if (group := self.of(i)) and group.is_patient})

    def join(self, places: Sequence[int], name: _Id) -> None:
        roots = {self._root(name), *filter(None, map(self.of, places))}
        first = min(roots)
        self._parents.update(dict.fromkeys(roots - {first}, first))
        for i in places:
            self._ids[i] = first

    def _root(self, name: _Id) -> _Id:
        path = []
        while name in self._parents:
            path.append(name)
            name = self._parents[name]
        for step in path:
            self._parents[step] = name
        return name


def id_of_folder(name: str) -> tuple[Kind, str] | None:
    """The patient or lesion that a folder is named after.

    >>> id_of_folder("patient_04_node_2")[1], id_of_folder("patients")
    ('patient_04', None)
    """
    if patient := _PATIENT_FOLDER.fullmatch(name):
        return Kind.FOLDER, patient[1]
    return (Kind.LESION, name) if _LESION_FOLDER.fullmatch(name) else None


def group_images(
    folder: Folder, records: list[Record], *, per_site: bool, guess: bool = True
) -> None:
    """Give each record the group that every split keeps together.

    Args:
        folder: has the ids that the readers found, and gets the notes.
        records: changed in place.
        per_site: equal ids at different sites mean nothing.
        guess: folders may name patients, and the names of copies may join two patients.
    """
    ids = [
        [pair for pair in folder.ids.get(record.path, ()) if not _FAILED_FORMULA.fullmatch(pair[1])]
        for record in records
    ]
    doubtful = _drop_placeholders(folder, ids) if folder.rules.knows_placeholders else set()
    if guess and folder.chosen.group != FOLDER and not folder.chosen.is_pattern(folder.columns):
        _add_ids_of_folders(folder, records, ids)
    names = Counter(name for own in ids for _, name in own)
    names.update(patient for _, patient in sorted(folder.lesions_of_patients))
    keys = {name: id_key(name) for name in names}
    spellings = {keys[name]: tidy(name) for name, _ in reversed(names.most_common())}
    members: dict[_Id, list[int]] = defaultdict(list)
    for i, record in enumerate(records):
        for kind, name in ids[i]:
            members[_Id(kind, keys[name], f" at {record.client}" * per_site)].append(i)
    groups = _Groups(len(records))
    _join_by_ids(folder, groups, members, spellings)
    _join_copies(folder, groups, records, guess)
    for i, record in enumerate(records):
        group = groups.of(i)
        name = group and spellings.get(group.key, group.key) + group.site
        by_lesion = bool(group and group.kind == Kind.LESION)
        if name != record.group or by_lesion:
            records[i] = replace(record, group=name, by_lesion=by_lesion)
    _note_unknown_patients(folder, records, list(map(groups.of, range(len(records)))), doubtful)


def _drop_placeholders(folder: Folder, ids: Sequence[list[tuple[Kind, str]]]) -> set[_Id]:
    """Take them out of each image's ids and of the lesions' owners. Returns the doubtful ones."""
    sizes: dict[Kind, Counter[str]] = defaultdict(Counter)
    for own in ids:
        for kind, name in dict.fromkeys(own):
            if kind != Kind.COPIES and name not in folder.literal_ids:
                sizes[kind][id_key(name)] += 1
    num_photos = sizes[Kind.LESION].copy()
    for lesion, patient in sorted(folder.lesions_of_patients) if not sizes[Kind.PATIENT] else ():
        sizes[Kind.PATIENT][id_key(patient)] += num_photos[id_key(lesion)]
    verdicts = {kind: placeholders(sizes[kind]) for kind in Kind}

    def is_missing(kind: Kind, name: str) -> bool:
        return name not in folder.literal_ids and id_key(name) in verdicts[kind].sure

    dropped = Counter(name for own in ids for kind, name in {*own} if is_missing(kind, name))
    if dropped:
        names = [f"{name!r} ({dropped[name]:,} images)" for name in sorted(dropped)]
        folder.notes.append(f"Placeholders that are not taken for ids: {some(names, 6)}.")
    for own in ids:
        own[:] = [pair for pair in own if not is_missing(*pair)]
    folder.lesions_of_patients = {
        (lesion, patient)
        for lesion, patient in folder.lesions_of_patients
        if not (is_missing(Kind.LESION, lesion) or is_missing(Kind.PATIENT, patient))
    }
    return {_Id(kind, key) for kind in Kind for key in verdicts[kind].doubtful}


def _note_unknown_patients(
    folder: Folder, records: Sequence[Record], groups: Sequence[_Id | None], doubtful: set[_Id]
) -> None:
    """Say how a patient could be on both sides. Data without any id get their note when split."""
    kinds = {group.kind for group in groups if group}
    if min(kinds, default=None) == Kind.LESION:
        folder.notes.append(
            "The data name no patients, only lesions. Scores are too high if a patient has lesions "
            "on both sides."
        )
    elif min(kinds, default=None) == Kind.GROUP:
        folder.notes.append(
            "The data name no patients, only groups. Scores are too high if a patient is in "
            "several. If the groups are the patients, name their column with --group."
        )
    unnamed = [
        record
        for record, group in zip(records, groups, strict=True)
        if not (group and group.is_patient) or group._replace(site="") in doubtful
    ]
    if 0 < len(unnamed) < len(records):
        folder.notes.append(
            "Some images name no patient, so scores are too high if theirs is on both sides: "
            f"{len(unnamed):,} of {len(records):,} (such as {folder.relative(unnamed[0].path)})."
        )
    sizes = Counter(record.patient for record in records if record.patient).most_common(4)
    if sizes[3:] and sizes[0][1] > max(len(records) / 5, 3 * sizes[1][1]):
        folder.notes.append(
            f"One id has {sizes[0][1]:,} of the {len(records):,} images, which stay on one side: "
            f"{sizes[0][0]!r}. If it is a placeholder, empty its cells."
        )


def id_key(name: str) -> str:
    """What an id keeps in any table: pandas writes 7.0 for 7, and Excel writes 7 for 007."""
    name = tidy(name)
    if number := re.fullmatch(r"(\d+)(?:[.,]0)?", name):
        return number[1].lstrip("0") or "0"
    return name.casefold() if name[1:] else name


def _add_ids_of_folders(
    folder: Folder, records: Sequence[Record], ids: Sequence[list[tuple[Kind, str]]]
) -> None:
    @cache
    def ids_in(place: str, label: str | None) -> list[tuple[Kind, str]]:
        names = (name for name in folder.relative(f"{place}/").split("/") if name != label)
        return list(filter(None, map(id_of_folder, names)))

    named = [ids_in(record.path.rpartition("/")[0], record.label) for record in records]
    # One folder such as case2024 around all images is no patient.
    around = [
        (kind, name)
        for kind, name in named[0]
        if not name.lower().startswith("patient") and all((kind, name) in own for own in named)
    ]
    for own, more in zip(ids, named, strict=True):
        own += [pair for pair in more if pair not in around]


def _join_by_ids(
    folder: Folder, groups: _Groups, members: dict[_Id, list[int]], spellings: dict[str, str]
) -> None:
    renamed, apart = [], []
    for name in sorted(name for name in members if name.kind != Kind.LESION):
        places, patients = members[name], groups.patients(members[name])
        if name.kind == Kind.PATIENT:
            renamed += [f"{spellings[p.key]} and {spellings[name.key]}" for p in patients]
        elif patients[1:]:
            apart.append(spellings[name.key])
            places = [i for i in places if not groups.has_patient(i)]
        groups.join(places, name)

    owners = _owners_of_lesions(folder, groups, members)
    is_numbered_anew = _is_numbered_anew(owners.values())
    joined = []
    for lesion, patients in owners.items():
        places = members[lesion]
        if len(patients) > (1 if is_numbered_anew else _MAX_OWNERS):
            if groups.patients(places):
                apart.append(spellings[lesion.key])
            groups.join([i for i in places if not groups.has_patient(i)], lesion)
            continue
        if patients[1:]:
            joined.append(spellings[lesion.key])
        for name in patients or [lesion]:
            groups.join(places, name)

    notes = {
        "Pairs of ids that are given to one image, and count as one patient": renamed,
        "Lesions that are listed under different patients, who count as one": joined,
        "Ids of lesions or groups that occur with several patients, who are still split "
        "separately": apart,
    }
    for text, names in notes.items():
        if names:
            folder.notes.append(f"{text}: {len(names):,} (such as {names[0]}).")


def _owners_of_lesions(
    folder: Folder, groups: _Groups, members: dict[_Id, list[int]]
) -> dict[_Id, list[_Id]]:
    """The patients of each lesion: those of its images, or else those that a table gives it."""
    listed: dict[str, set[str]] = defaultdict(set)
    for lesion, patient in folder.lesions_of_patients:
        if not _FAILED_FORMULA.fullmatch(patient):
            listed[id_key(lesion)].add(id_key(patient))
    return {
        name: groups.patients(members[name])
        or [_Id(Kind.PATIENT, key, name.site) for key in sorted(listed[name.key])]
        for name in sorted(members)
        if name.kind == Kind.LESION
    }


def _is_numbered_anew(owners: Collection[list[_Id]]) -> bool:
    """Whether most patients have a lesion's id in common with another, which no slip explains."""
    patients = {patient for own in owners for patient in own}
    sharing = {patient for own in owners if own[1:] for patient in own}
    return 2 * len(sharing) > len(patients)


def _join_copies(folder: Folder, groups: _Groups, records: Sequence[Record], guess: bool) -> None:
    families = [(places, False) for places in copies_by_name(records)]
    families += [(places, guess) for places in copies_of_originals(records)]
    grouped = 0
    for places, may_join_patients in families:
        name = _Id(Kind.COPIES, COPIES + folder.relative(records[places[0]].path))
        if groups.patients(places)[1:] and not may_join_patients:
            places = [i for i in places if not groups.has_patient(i)]
        grouped += sum(groups.of(i) is None for i in places)
        groups.join(places, min(filter(None, map(groups.of, places)), default=name))
    if grouped:
        folder.notes.append(f"{KEPT_TOGETHER}: {grouped:,}.")

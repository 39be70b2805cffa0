"""What the names of a table's columns, and of a label file's keys, stand for."""

from __future__ import annotations

import re
from collections.abc import Container, Sequence
from enum import IntEnum
from typing import NamedTuple

FOLDER = "folder"
"""Chosen in place of a column, it means the folder that an image is in."""

PATH = "path:"
"""Chosen in place of the patients' column, it begins a regular expression for an image's path."""

NO_MASKS = "none"
"""Chosen in place of the masks' names, it means that no picture is a mask."""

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
"""Names without separators; the first that a table has is taken."""

IMAGE_KEYS = tuple(_ROLES["image"].split())
BLANK = ("", "na", "n/a", "#n/a", "nan", "null")


class Kind(IntEnum):
    """What an image's id stands for, the surest sign of a patient first."""

    PATIENT = 0
    GROUP = 1
    FOLDER = 2
    LESION = 3
    COPIES = 4


class Chosen(NamedTuple):
    """The columns that the user has named, and what the masks' paths have in common."""

    label: str | None = None
    image: str | None = None
    group: str | None = None
    client: str | None = None
    masks: str | None = None

    def is_pattern(self, header: Container[str]) -> bool:
        """Whether `group` is a pattern on the paths. A column of that very name comes first."""
        return self.group is not None and self.group.startswith(PATH) and self.group not in header


def key_of(name: str) -> str:
    """A column's name in lower case, without spaces and punctuation."""
    return re.sub(r"[\W_]", "", name.lower())


def column_name(text: str) -> str:
    """A header cell in lower case, with underscores between its words."""
    return re.sub(r"[\s-]+", "_", text.strip().lower())


def kind_of(role: str, column: str, chosen: Chosen) -> Kind:
    """Of the ids in a column with the role "patient" or "lesion"."""
    if role == "lesion":
        return Kind.LESION
    vague = chosen.group is None and key_of(column).startswith("group")
    return Kind.GROUP if vague else Kind.PATIENT


def roles_of(header: Sequence[str], chosen: Chosen) -> dict[str, int]:
    """The position of the column for each role. A chosen column replaces the usual names.

    >>> roles_of(["File Name", "dx", "Finding"], Chosen(label="finding"))
    {'image': 0, 'label': 2}
    """
    keys = list(map(key_of, header))
    given = {"image": chosen.image, "label": chosen.label, "patient": chosen.group}
    given["client"] = chosen.client
    names = {role: usual.split() for role, usual in _ROLES.items()}
    for role, name in given.items():
        if name is not None:
            names[role] = [] if name == FOLDER and role != "image" else [key_of(name)]
    if chosen.is_pattern(header):
        del names["patient"]
    if chosen.group is not None:
        del names["lesion"]
    if chosen.label is not None and key_of(chosen.label) in keys:
        # A column called "site" that holds the classes doesn't name the clients as well.
        for role in names.keys() - {"label"}:
            names[role] = [name for name in names[role] if name != key_of(chosen.label)]
    found = {role: [keys.index(n) for n in own if n in keys] for role, own in names.items()}
    return {role: columns[0] for role, columns in found.items() if columns}

"""Names of files and patients, and texts without them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable

from thinwire.vision.images import TASKS, ImageSet

_EXAMPLE = re.compile(r" \(such as .*\)(?=\.?$)")
_SHORT_NUMBER = re.compile(r"[\d.,]{0,5}|.")
"""Such an id can't be told from a count."""

_USUAL = re.compile(
    r"(?i)(train|training|val|validation|test|data|(image|label|mask|annotation|file|note)s?"
    r"|class(es)?|metadata|boxes|patients?|folders?)"
)


class Names:
    """Finds names in a text, as whole words."""

    def __init__(self, names: Iterable[str]):
        self._names = sorted({name for name in names if not _SHORT_NUMBER.fullmatch(name)})

    def first_in(self, text: str) -> re.Match[str] | None:
        """The earliest name in the text."""
        present = [re.escape(name) for name in self._names if name in text]
        return re.search(rf"(?<!\w)(?:{'|'.join(present)})(?!\w)", text) if present else None

    def cut(self, text: str) -> str:
        """The text without its examples, and only as far as its first name or path.

        >>> Names(["Jane.png"]).cut("cannot read photos/Jane.png: damaged")
        'cannot read …'
        """
        text = _EXAMPLE.sub("", text)
        if not (name := self.first_in(text)):
            return text
        line_start = text.rfind("\n", 0, name.start()) + 1
        before = re.split(r"[/\\]", text[line_start : name.start()])[0]
        return text[:line_start] + re.sub(r"\S*$", "", before, count=1) + "…"


def images_and_patients(images: ImageSet) -> Names:
    """The names of a set's image files and patients."""
    files = (os.path.basename(record.path) for record in images)
    return Names([*files, *(record.group for record in images if record.group)])


def all_names(images: ImageSet) -> Names:
    """Also the files that are not used, names without their suffix, and folders."""
    files = [os.path.basename(record.path) for record in images]
    for _, folders, own in os.walk(images.root):
        files += [*folders, *own]
    names = {*files, *(os.path.splitext(name)[0] for name in files)}
    names -= {name for task in TASKS for name in images.classes_of(task)}
    names -= {record.client for record in images}
    # A plain word would cut sentences that name nothing. In a path, it falls with the file's name.
    words = {
        name for name in names if (name.isalpha() and name.islower()) or _USUAL.fullmatch(name)
    }
    patients = (record.group for record in images if record.group)
    return Names([*(names - words), *patients, *(flaw.file for flaw in images.flaws)])

"""One name for each class, client and group, however often and wherever it was typed."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace

from thinwire.vision.images import Record
from thinwire.vision.readers.folder import Folder

_INVISIBLE = re.compile(r"[\x00\u00ad\u200b\u200e\u200f\u2060\ufeff]")
_BINARY = (("benign", "malignant"), ("negative", "positive"), ("no", "yes"), ("false", "true"))
"""Pairs of words for which 0 and 1 have only one reading."""


def unify_names(folder: Folder, records: list[Record], guess: bool = True) -> None:
    """Read "Nevus" and "nevus" as one name. Single letters differ: they may be an alphabet."""
    for field in ("label", "client", "group"):
        renamed = usual_names(folder, field, (getattr(record, field) for record in records))
        _rename(records, field, renamed)
    if not folder.rules.tidies_names:
        return
    if guess:
        _rename(records, "label", _numbers_as_words(folder, records))
    _unify_findings(folder, records)
    # Label files that number their classes have listed each name on purpose.
    if not (folder.category_ids or folder.mask_names):
        renamed = usual_names(
            folder, "label", (box.label for r in records for box in r.boxes or ())
        )
        for i, record in enumerate(records):
            if renamed and record.boxes:
                boxes = (b._replace(label=renamed.get(b.label, b.label)) for b in record.boxes)
                records[i] = replace(record, boxes=tuple(boxes))


def _unify_findings(folder: Folder, records: list[Record]) -> None:
    names = [*folder.finding_columns, *(name for r in records for name in r.findings or ())]
    if not (renamed := usual_names(folder, "label", names)):
        return

    def usual(names: Iterable[str]) -> tuple[str, ...]:
        return tuple(dict.fromkeys(renamed.get(name, name) for name in names))

    folder.finding_columns = list(usual(folder.finding_columns))
    for i, record in enumerate(records):
        if record.findings is not None:
            records[i] = replace(
                record, findings=usual(record.findings), uncertain=usual(record.uncertain)
            )


def tidy(name: str) -> str:
    r"""A name with single plain spaces, and without characters that can't be seen.

    >>> tidy("basal\u00a0 cell\u200b")
    'basal cell'
    """
    return " ".join(_INVISIBLE.sub("", name).split()) or name


def usual_names(folder: Folder, field: str, names: Iterable[str | None]) -> dict[str, str]:
    """The most frequent spelling of each name that has another."""
    usual: dict[str, str] = {}
    renamed = {}
    for name, _ in Counter(filter(None, names)).most_common():
        plain = tidy(name) if folder.rules.tidies_names else name
        plain = usual.setdefault(plain.casefold(), plain) if len(plain) > 1 else plain
        if plain != name:
            renamed[name] = plain
    for name in list(renamed)[:3]:
        folder.notes.append(f"The {field} {name!r} is read as {renamed[name]!r}.")
    return renamed


def _numbers_as_words(folder: Folder, records: list[Record]) -> dict[str, str]:
    """ISIC 2016 says benign and malignant for training, and 0 and 1 for testing."""
    labels = {record.label for record in records if record.label}
    numbers = labels & {"0", "1"}
    words = {label.casefold(): label for label in labels - numbers}
    pair = next((pair for pair in _BINARY if words.keys() == set(pair)), None)
    if not (numbers and pair):
        return {}
    no, yes = (words[word] for word in pair)
    folder.notes.append(f"The labels 0 and 1 are read as {no!r} and {yes!r}.")
    return {"0": no, "1": yes}


def _rename(records: list[Record], field: str, renamed: Mapping[str, str]) -> None:
    for i, record in enumerate(records):
        if name := renamed.get(old := getattr(record, field)):
            records[i] = replace(record, **{field: name})
            if field == "label" and record.boxes:
                boxes = (b._replace(label=name) if b.label == old else b for b in record.boxes)
                records[i] = replace(records[i], boxes=tuple(boxes))

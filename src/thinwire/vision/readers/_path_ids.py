"""Patients that `--group path:REGEX` takes from the images' paths."""

from __future__ import annotations

import re
from dataclasses import replace
from unicodedata import normalize

from thinwire._base.system.shell import quote
from thinwire.errors import InputError
from thinwire.vision.images import Record
from thinwire.vision.readers.columns import PATH, Kind
from thinwire.vision.readers.folder import Folder

_EXAMPLE = quote(rf"{PATH}-(\d+)-")
# Without a suffix, or the check of a run's files for names would take it for the data's own 3.png.
HOW_TO_MATCH = f"If the paths name the patients, as scan-1042-3 does, give --group {_EXAMPLE}"


class PatternError(InputError):
    """The pattern is at fault, and not the folder's layout."""


def read_ids_in_paths(folder: Folder, records: list[Record]) -> None:
    """Give each record the patient that the chosen pattern finds, in place of all other ids."""
    text = folder.chosen.group or ""
    option = f"--group {quote(text)}"
    try:
        pattern = re.compile(normalize("NFC", text.removeprefix(PATH)))
    except (re.error, OverflowError) as error:
        raise PatternError(f"{option} is no regular expression: {error}") from None
    if not pattern.groups:
        raise PatternError(f"{option}: put the patient's id in parentheses, as in {_EXAMPLE}")
    for i, record in enumerate(records):
        match = pattern.search(normalize("NFC", folder.relative(record.path)))
        patient = "-".join(filter(None, match.groups())) if match else ""
        folder.ids[record.path] = [(Kind.PATIENT, patient)] if patient else []
        records[i] = replace(record, group=patient or None)
    if not (named := [record for record in records if record.group]):
        raise PatternError(
            f"{option} finds no id in any image's path, such as {folder.relative(records[0].path)}"
        )
    folder.notes.append(
        f"Ids that --group finds in the paths: {len({record.group for record in named}):,} "
        f"(such as {named[0].group} in {folder.relative(named[0].path)})."
    )

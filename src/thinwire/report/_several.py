"""The records of several runs as one, so that a report compares them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from thinwire._base.folders import claim_folder
from thinwire.errors import InputError
from thinwire.report.reader import Record, read_record

_TRAINED = ("task", "script", "arguments")


def merged(folders: Sequence[Path]) -> Record:
    """The runs in these folders, with a new folder for their report. Where one method's seed comes
    twice, the method gets its folders' names.

    Raises:
        InputError: a folder has no record of a training that can be compared.
    """
    records = list(map(_read, dict.fromkeys(folders)))
    seeds = Counter((run.start.label, run.start.seed) for each in records for run in each.runs)
    repeated = {label for (label, _), count in seeds.items() if count > 1}
    names = [each.folder.resolve().name for each in records]
    for record, name in zip(records, names, strict=True):
        place = name if names.count(name) == 1 else str(record.folder)
        for run in record.runs:
            if run.start.label in repeated:
                run.start.label += f" ({place})"
                run.start.run = f"{run.start.label}/{run.start.seed}"
    warnings = [warning for each in records for warning in each.warnings]
    trained = {tuple(map(str, map(each.header.settings.get, _TRAINED))) for each in records}
    if len(trained) > 1:
        warnings.append("the runs differ in their task, script or arguments")
    return Record(
        folder=claim_folder(None, "report"),
        headers=[header for each in records for header in each.headers],
        runs=[run for each in records for run in each.runs],
        warnings=warnings,
    )


def _read(folder: Path) -> Record:
    if (folder / "share.json").is_file():
        raise InputError(f"{folder} is from `thinwire share`, whose report takes one folder")
    record = read_record(folder)
    if not record.runs:
        raise InputError(f"{folder} holds no run: it was stopped before the first began")
    if record.runs[0].clients:
        raise InputError(f"{folder} is from a federated run, whose report takes one folder")
    return record

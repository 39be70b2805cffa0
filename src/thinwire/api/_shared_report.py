"""`thinwire report` for the folder of a run under `thinwire share`."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec

from thinwire._base.printing import printable
from thinwire.errors import InputError
from thinwire.share._record import PAGE, RECORD, SharedRun


def read_shared_run(folder: Path) -> SharedRun:
    """The record in a run's folder.

    Raises:
        InputError: It can't be read.
    """
    file = folder / RECORD
    try:
        return msgspec.convert(json.loads(file.read_bytes()), SharedRun)
    except (OSError, ValueError, msgspec.ValidationError) as error:
        raise InputError(f"{file} is no record of thinwire share: {error}") from None


def report_shared_run(folder: Path) -> list[str]:
    """Write a stored run's page again. Returns the lines to print.

    Raises:
        InputError: The record can't be read, or the folder can't be written.
    """
    run = read_shared_run(folder)
    page = folder / PAGE
    # An earlier release's page has a chart and lines that its record lacks.
    if run.stretches or not page.exists():
        try:
            run.write_page(folder)
        except OSError as error:
            raise InputError(
                f"{folder} cannot be written ({error.strerror}): copy {RECORD} to a folder that can"
            ) from None
    lines = [f"T{run.verdict[1:]}.", *run.hosts, run.remark, f"Report: {page}"]
    return [printable(line, lines=False) for line in lines if line]

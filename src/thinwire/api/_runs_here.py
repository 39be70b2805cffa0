"""`thinwire report` without a run's folder: a list of the runs that lie here."""

from __future__ import annotations

import contextlib
import datetime
from pathlib import Path

from thinwire.api._shared_report import read_shared_run
from thinwire.errors import InputError
from thinwire.report.reader import read_record
from thinwire.report.recorder import is_being_written
from thinwire.report.table import Table
from thinwire.report.words import time_words

_RECORDS = ("record.jsonl", "share.json")
_STATES = {"ok": "done", "failed": "failed", "interrupted": "stopped"}


def is_run_folder(folder: Path) -> bool:
    """Whether it holds the record of a run."""
    return _last_written(folder) is not None


def list_runs(place: Path) -> Table | None:
    """The runs in a folder, in its folders and in theirs. The newest is last, where a terminal
    still shows it. None if there are none."""
    folders = [place, *_folders_in(place)]
    folders += [inner for folder in folders[1:] for inner in _folders_in(folder)]
    written = sorted((time, folder) for folder in folders if (time := _last_written(folder)))
    table = Table("folder", "last written", "program", "method", "state", "step", "time", left=5)
    for time, folder in written:
        try:
            cells = _shared(folder) if (folder / "share.json").exists() else _recorded(folder)
        except (InputError, OSError):
            cells = ["", "", "unreadable", "", ""]
        date = f"{datetime.datetime.fromtimestamp(time):%Y-%m-%d %H:%M}"
        table.add_row(str(folder), date, *cells)
    return table if written else None


def _folders_in(folder: Path) -> list[Path]:
    try:
        return [
            path for path in folder.iterdir() if not path.name.startswith(".") and path.is_dir()
        ]
    except OSError:  # a file, or another user's folder
        return []


def _last_written(folder: Path) -> float | None:
    for name in _RECORDS:
        with contextlib.suppress(OSError):
            return (folder / name).stat().st_mtime
    return None


def _shared(folder: Path) -> list[str]:
    run = read_shared_run(folder)
    state = "stopped" if run.ending else "done"
    return [Path(run.program).name, "share", state, f"{run.steps:,}", time_words(run.seconds)]


def _recorded(folder: Path) -> list[str]:
    record = read_record(folder)
    settings = record.header.settings
    program = Path(str(settings.get("script") or settings.get("task") or "")).name
    methods = list(dict.fromkeys(run.start.method for run in record.runs))
    method = f"{len(methods)} methods" if len(methods) > 1 else "".join(methods)
    # Of a comparison, the row shows a run that has yet to end, or else one that went wrong.
    runs = sorted(record.runs, key=lambda run: (run.end is None, run.status != "ok"))
    state = _STATES.get(runs[-1].status, runs[-1].status) if runs else "stopped"
    if is_being_written(folder):
        state = "training"
    if not runs or (len(runs) > 1 and state == "done"):
        return [program, method, state, "", ""]
    end = runs[-1].end
    seconds = (end and end.training_time) or runs[-1].time
    return [program, method, state, f"{runs[-1].step:,}", time_words(seconds)]

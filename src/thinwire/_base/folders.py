"""Where runs put their records."""

from __future__ import annotations

import datetime
import itertools
import os
from collections.abc import Mapping
from pathlib import Path

from thinwire._base.outputs import refuse_existing
from thinwire.errors import InputError

_RECORD = ("record.jsonl",)
_RUN_FOLDERS = {
    "run": (_RECORD, ("report.html",)),
    "simulate": (_RECORD, ("report.html",)),
    "pilot": (_RECORD, ("report.html",)),
    "compare": (_RECORD, ("report.html", "model.pt")),
    "serve": ((*_RECORD, "state.pt"), ("model", "model.pt", "good.pt", "frozen.pt", "journal")),
    "share": (("share.json",), ("report.html",)),
    "demo": (("train.py",), ("report.html", "*-losses.json")),
}
"""For each verb, the files that show a folder to be a run's of it, and what a run writes there."""


def check_run_folder(asked: Path | None, verb: str) -> None:
    """Refuse a folder in which a new run would replace something. None is a new folder."""
    if asked is None:
        return
    signs, written = _RUN_FOLDERS.get(verb, ((), ()))
    if not any(os.path.exists(asked / name) for name in signs):
        names = [path.name for pattern in written for path in sorted(asked.glob(pattern))]
        refuse_existing("--out", asked, names)


def claim_folder(asked: Path | None, verb: str) -> Path:
    """The folder asked for, or a new one, `runs/VERB-DATE-TIME`, that nobody else gets.

    Args:
        asked: as given by `--out`.
        verb: what is done there.

    Raises:
        InputError: a new folder cannot be made here, or `check_run_folder` refuses.
    """
    if asked is not None:
        check_run_folder(asked, verb)
        return asked
    base = Path("runs") / f"{verb}-{datetime.datetime.now():%Y%m%d-%H%M%S}"
    for number in itertools.count(2):
        try:
            base.mkdir(parents=True)
        except FileExistsError:  # two began in the same second
            base = base.with_name(f"{base.name.split('_')[0]}_{number}")
        except OSError as error:
            raise InputError(
                f"the folder {base} can't be made ({error.strerror}); choose another with "
                "--out FOLDER"
            ) from error
        else:
            return base
    raise AssertionError


def place_files(folder: Path, contents: Mapping[str, bytes]) -> None:
    """Write these files into the folder of `--out`, but replace none that has other contents.

    Raises:
        InputError: The folder can't be written, or has another file of such a name.
    """
    try:
        for name, content in contents.items():
            if (folder / name).exists() and (folder / name).read_bytes() != content:
                raise InputError(f"--out {folder} has another {name}; give a new folder")
        folder.mkdir(parents=True, exist_ok=True)
        for name, content in contents.items():
            (folder / name).write_bytes(content)
    except OSError as error:
        raise InputError(f"--out {folder} can't be written: {error.strerror}") from None


def refuse_used(folder: Path | None, hint: str = "") -> None:
    """Raise InputError if a record or a report lies there already.

    Args:
        folder: as given by `--out`; None is a new one.
        hint: what else could be done.
    """
    if folder is not None and (folder / "record.jsonl").exists():
        raise InputError(f"--out {folder} already holds a record; give another folder{hint}")
    check_run_folder(folder, "run")


class Stopped(KeyboardInterrupt):
    """The user stopped a comparison; its record is readable and it can be resumed.

    Args:
        folder: the run folder.
    """

    def __init__(self, folder: Path):
        super().__init__()
        self.folder = folder

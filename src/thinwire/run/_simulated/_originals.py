"""Keeps the files that a simulated script overwrites, since nobody expects that of a simulation.

Before a rank changes or removes a file that was there at the start, it puts a copy into the run
folder. A comparison then puts the file back after each method. A single run leaves the script's
version in place, because that is the result of a true training, and a later one may resume from it.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from thinwire._base.file_accesses import Access, Kind
from thinwire._base.printing import progress
from thinwire._base.system.scratch import Scratch
from thinwire.run._file_accesses import listed, watch_own_files
from thinwire.run._originals import Keeper, read_notes, settle

_VARIABLE = "THINWIRE_ORIGINALS"

_LARGEST_GUESS = 1 << 30
"""Bytes up to which a file is copied although it may only be read, as by `numpy.memmap`."""


class Originals:
    """The launcher's side, in a `with` around all runs of a script.

    Args:
        folder: The run folder, which gets the copies.
    """

    def __init__(self, folder: Path):
        names = (f"originals{f'-{n}' * (n > 1)}" for n in itertools.count(1))
        # A comparison that was killed may have left the only copies.
        self._copies = next(folder / x for x in names if not (folder / x).exists())
        self._work = Path.cwd()
        self._changed: dict[Path, None] = {}
        self._unkept: dict[Path, None] = {}
        self._written: Path | None = None

    def __enter__(self) -> Originals:
        self._scratch = Scratch()
        self._notes = self._scratch.path / "originals"
        places = (self._notes, self._copies.absolute(), self._work)
        os.environ[_VARIABLE] = json.dumps(list(map(str, places)))
        return self

    def __exit__(self, *_: object) -> None:
        del os.environ[_VARIABLE]
        self._scratch.remove()
        self._tell()

    @contextlib.contextmanager
    def run(self, written: Path | None = None) -> Iterator[None]:
        """Around the processes of one run, however they end.

        Args:
            written: With this folder, the script's versions go there, and the originals come back.
        """
        try:
            yield
        finally:
            self._settle(written)

    def _settle(self, written: Path | None) -> None:
        unkept = [note for note in read_notes(self._notes) if note.event == "unkept"]
        if changed := settle(self._notes, self._work, written):
            self._changed.update(dict.fromkeys(changed))
            self._written = written
        for note in unkept:
            path = Path(note.path)
            if path not in changed and (not path.exists() or path.stat().st_mtime != note.time):
                self._unkept[path] = None

    def _tell(self) -> None:
        if self._changed:
            names = listed(list(self._changed), self._work)
            outcome = f"What was there before is in {self._copies}"
            if self._written is not None:
                each = self._written.parent.with_name("*") / self._written.name
                outcome = f"That is undone, and what each method wrote there is in {each}"
            progress().print(f"The script has overwritten or removed {names}. {outcome}")
        if self._unkept:
            names = listed(list(self._unkept), self._work)
            progress().print(
                f"Warning: the script has changed {names}, which is too large to copy."
            )


def keep_originals() -> None:
    """Called in a rank's process before the script; does nothing outside `Originals`."""
    if _VARIABLE not in os.environ:
        return
    notes, copies, work = map(Path, json.loads(os.environ.pop(_VARIABLE)))
    keeper = Keeper(notes, copies, work, _is_worth_a_copy)

    def on_access(access: Access) -> None:
        try:
            keeper.on_access(access)
        except OSError as error:
            raise OSError(
                f"the simulation doesn't change {access.path}, because it can't keep a copy in "
                f"{copies}: {error}. Move that file, or give --out a folder with room"
            ) from None

    watch_own_files(on_access)


def _is_worth_a_copy(_: Path, kind: Kind, status: os.stat_result) -> bool:
    if stat.S_ISDIR(status.st_mode) or not status.st_size:  # such as a lock
        return False
    return status.st_size <= _LARGEST_GUESS or kind not in (Kind.MAY_WRITE, Kind.COMMAND)

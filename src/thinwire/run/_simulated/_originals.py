"""Keeps the files that a simulated script overwrites, since nobody expects that of a simulation.

Before a rank changes or removes a file that was there at the start, it puts a copy into the run
folder. A comparison then puts the file back after each method. A single run leaves the script's
version in place, because that is the result of a true training, and a later one may resume from it.
"""

from __future__ import annotations

import contextlib
import filecmp
import itertools
import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from thinwire._base.printing import progress
from thinwire._base.system.files import lock
from thinwire._base.system.scratch import Scratch
from thinwire.run._file_accesses import Access, Kind, listed, place_in, watch_files

_VARIABLE = "THINWIRE_ORIGINALS"

_LARGEST_GUESS = 1 << 30
"""Bytes up to which a file is copied although it may only be read, as by `numpy.memmap`."""

_REMOVES = re.compile(r"\b(rm|mv)\b")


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
        places = (self._scratch.path, self._copies.absolute(), self._work)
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
        notes = self._scratch.path / "kept"
        kept = notes.read_bytes() if notes.exists() else b""
        with (self._scratch.path / "earlier").open("ab") as earlier:
            earlier.write(kept + b"\n")
        for name, changed_at in _entries(kept):
            path = Path(name)
            copy = self._copies / place_in(self._work, path)
            if not os.path.lexists(copy):
                if not path.exists() or path.stat().st_mtime_ns != changed_at:
                    self._unkept[path] = None
            elif path.is_file() and filecmp.cmp(path, copy):
                copy.unlink()  # the script hasn't changed it after all
            else:
                self._changed[path] = None
                self._written = written
                if written is not None:
                    if os.path.lexists(path):
                        _move(path, written / place_in(self._work, path))
                    _move(copy, path)
        notes.unlink(missing_ok=True)
        for inner, _, _ in os.walk(self._copies, topdown=False):
            with contextlib.suppress(OSError):  # only an empty one
                os.rmdir(inner)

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


def _move(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.move(source, target)


def _entries(notes: bytes) -> Iterator[tuple[str, int]]:
    for line in notes.splitlines():
        with contextlib.suppress(ValueError):  # a rank was killed in the midst of it
            yield json.loads(line)


def keep_originals() -> None:
    """Called in a rank's process before the script; does nothing outside `Originals`."""
    if _VARIABLE in os.environ:
        watch_files(_Keeper(*map(Path, json.loads(os.environ.pop(_VARIABLE)))).on_access)


class _Keeper:
    """A rank's side. The ranks take turns, so that none writes a file while another copies it.

    Args:
        notes: Holds `new`, the paths that any run has created, `kept`, those of this run's copies,
            and `earlier`, those of the runs before.
        copies: Gets the copies.
        work: The working folder.
    """

    def __init__(self, notes: Path, copies: Path, work: Path):
        self._notes = notes
        self._copies = copies
        self._work = work
        self._known: dict[str, set[Path]] = {"new": set(), "kept": set(), "earlier": set()}
        self._bytes_read = dict.fromkeys(self._known, 0)

    def on_access(self, access: Access) -> None:
        path = Path(access.path)
        if access.kind is Kind.READ:
            return
        # A command's words also name programs and libraries.
        if access.kind is Kind.COMMAND and self._work not in path.parents:
            return
        with (self._notes / "lock").open("ab") as turn:
            lock(turn.fileno(), wait=True)
            self._catch_up()
            if access.kind is Kind.MOVE:  # a rotation of checkpoints would end in its loss
                self._keep_all(Path(access.source), access)
            if not os.path.lexists(path):
                self._note("new", path)
            elif access.kind is not Kind.EXTEND:
                self._keep_all(path, access)

    def _keep_all(self, path: Path, access: Access) -> None:
        if path.is_symlink() or path in self._known["kept"]:
            return
        if path.is_file():
            # A run may have removed the user's file and made it anew, before it was put back.
            is_users = path in self._known["earlier"]
            if is_users or self._known["new"].isdisjoint([path, *path.parents]):
                self._keep(path, access.kind)
        elif path.is_dir() and path != self._copies:
            is_named = access.kind is Kind.COMMAND and _REMOVES.search(access.source)
            if is_named or access.kind in (Kind.REMOVE, Kind.MOVE):
                for child in path.iterdir():
                    self._keep_all(child, access)

    def _keep(self, path: Path, kind: Kind) -> None:
        status = path.stat()
        if not status.st_size:  # such as a lock
            return
        if status.st_size <= _LARGEST_GUESS or kind not in (Kind.MAY_WRITE, Kind.COMMAND):
            copy = self._copies / place_in(self._work, path)
            try:
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(path, copy)
            except OSError as error:
                copy.unlink(missing_ok=True)
                raise OSError(
                    f"the simulation doesn't change {path}, because it can't keep a copy in "
                    f"{self._copies}: {error}. Move that file, or give --out a folder with room"
                ) from None
        # Only now, or a rank that is killed would leave half a copy to be put back.
        self._note("kept", path, status.st_mtime_ns)

    def _note(self, kind: str, path: Path, changed_at: int = 0) -> None:
        self._known[kind].add(path)
        with (self._notes / kind).open("a", encoding="utf-8") as file:
            file.write(json.dumps([str(path), changed_at]) + "\n")

    def _catch_up(self) -> None:
        for kind, paths in self._known.items():
            with contextlib.suppress(FileNotFoundError), (self._notes / kind).open("rb") as file:
                file.seek(self._bytes_read[kind])
                paths.update(Path(name) for name, _ in _entries(file.read()))
                self._bytes_read[kind] = file.tell()

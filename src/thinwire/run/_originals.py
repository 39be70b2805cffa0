"""Keeps the older files that a script overwrites, moves or removes, and puts them back.

Simulations (`_simulated/_originals.py`) and restarts (`_unedited/restarts/_created.py`) each decide
which files are worth a copy. The ranks and their launcher share one file of notes.
"""

from __future__ import annotations

import contextlib
import filecmp
import glob
import json
import os
import re
import shutil
import stat
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal, NamedTuple

from thinwire._base.file_accesses import Access, Kind
from thinwire._base.system.files import sole_writer
from thinwire.run._file_accesses import place_in
from thinwire.run._unedited.one_folder._requests import SET_ASIDE

SMALL = 1 << 20
"""Bytes up to which a copy costs nothing to speak of."""

_REMOVES = re.compile(r"(^|[\s;&|/(])(rm|rmdir|unlink|mv|del|move)\s")

Wants = Callable[[Path, Kind, os.stat_result], bool]
"""Whether to keep a file, a link or an empty folder. The source of a move counts as removed."""


class Note(NamedTuple):
    """One line of the notes.

    Attributes:
        event: The path is new, or has a copy since it was about to be removed or else changed, or
            was not worth one. After "over", nothing is kept any more.
        path: The script's.
        time: When it was kept. Without a copy, when it had last been changed.
        copy: Its copy.
        copies: The folder that holds the copy.
    """

    event: Literal["new", "removed", "changed", "unkept", "over"]
    path: str = ""
    time: float = 0.0
    copy: str = ""
    copies: str = ""


class Keeper:
    """A rank's side. The ranks take turns, so that none writes a file while another copies it.

    Args:
        notes: The common file. Nothing in its folder is kept.
        copies: Gets the copies.
        work: The working folder.
        wants: Decides what is kept.
        may_link: Whether a hard link may stand for the copy of a file that only loses its name.
    """

    def __init__(self, notes: Path, copies: Path, work: Path, wants: Wants, may_link: bool = False):
        self._notes = notes
        self._copies = copies
        self._work = work
        self._wants = wants
        self._may_link = may_link
        self._own = {Path(os.path.realpath(folder)) for folder in (notes.parent, copies)}
        self._new: set[Path] = set()
        self._kept: set[Path] = set()
        self._unkept: set[Path] = set()
        self._is_over = False
        self._bytes_read = 0

    def on_access(self, access: Access) -> bool:
        """Keep what is about to be lost. Returns whether a kept file or folder is being moved.

        Raises:
            OSError: A copy can't be made.
        """
        path = Path(access.path)
        kind = access.kind
        if kind is Kind.READ or not self._own.isdisjoint(path.parents):
            return False
        # A command's words also name programs and libraries.
        if kind is Kind.COMMAND and self._work not in path.parents:
            return False
        with sole_writer(self._notes, wait=True):
            self._catch_up()
            if self._is_over:
                return False
            # A rotation of checkpoints would end in the loss of a moved one.
            is_moved = kind is Kind.MOVE and self._keep_all(Path(access.source), Kind.REMOVE, True)
            if kind is Kind.COMMAND and _REMOVES.search(access.source):
                for name in glob.glob(re.sub(r"\[", "[[]", access.path)):
                    self._keep_all(Path(name), Kind.REMOVE, True)
            if not os.path.lexists(path):
                if kind is not Kind.REMOVE and path not in self._new:
                    _write(self._notes, Note("new", access.path))
            elif kind not in (Kind.EXTEND, Kind.MAKE):
                self._keep_all(path, kind)
        return is_moved

    def _keep_all(self, path: Path, kind: Kind, may_live_on: bool = False) -> bool:
        """Returns whether it has kept anything. `may_live_on` is for what may get another name."""
        if path in self._kept or path in self._own or path.name == SET_ASIDE:
            return False
        if not self._new.isdisjoint([path, *path.parents]):
            return False
        try:
            status = path.lstat()
            is_folder = stat.S_ISDIR(status.st_mode)
            if is_folder and kind is not Kind.REMOVE:
                return False
            children = sorted(path.iterdir()) if is_folder else []
        except FileNotFoundError:  # another rank has kept it, and is removing it
            return False
        if children:
            return sum(self._keep_all(child, kind, may_live_on) for child in children) > 0
        is_file = stat.S_ISREG(status.st_mode)
        if not (is_file or is_folder or stat.S_ISLNK(status.st_mode)):
            return False
        if not self._wants(path, kind, status):
            if is_file and status.st_size and path not in self._unkept:
                _write(self._notes, Note("unkept", str(path), status.st_mtime))
            return False
        # Under its new name a job's small file may be edited in place, which a link would share.
        is_left_alone = status.st_size > SMALL or not may_live_on
        is_unlinked = is_file and kind in (Kind.REMOVE, Kind.MOVE) and is_left_alone
        copy = self._copies / place_in(self._work, path)
        _duplicate(path, copy, self._may_link and is_unlinked)
        # Only now, or a rank that is killed would leave half a copy to be put back.
        event = "removed" if kind is Kind.REMOVE else "changed"
        _write(self._notes, Note(event, str(path), time.time(), str(copy), str(self._copies)))
        self._kept.add(path)
        return True

    def _catch_up(self) -> None:
        with self._notes.open("ab+") as file:
            file.seek(self._bytes_read)
            lines = file.read()
        self._bytes_read += len(lines)
        for note in _parsed(lines):
            self._is_over |= note.event == "over"
            known = {"new": self._new, "unkept": self._unkept}.get(note.event, self._kept)
            known.add(Path(note.path))


def _duplicate(path: Path, copy: Path, by_link: bool) -> None:
    copy.parent.mkdir(parents=True, exist_ok=True)
    if path.is_dir() and not path.is_symlink():
        return copy.mkdir(exist_ok=True)
    if by_link:
        with contextlib.suppress(OSError):  # it lies on another disk, or on one without links
            return os.link(path, copy)
    try:
        shutil.copy2(path, copy, follow_symlinks=False)
    except OSError:
        copy.unlink(missing_ok=True)
        raise


def _write(notes: Path, note: Note) -> None:
    with notes.open("a", encoding="utf-8") as file:
        file.write(json.dumps(note) + "\n")


def _parsed(lines: bytes) -> Iterator[Note]:
    for line in lines.splitlines():
        with contextlib.suppress(ValueError):  # a rank was killed in the midst of it
            yield Note(*json.loads(line))


def read_notes(notes: Path) -> list[Note]:
    """All that the ranks have noted."""
    return list(_parsed(notes.read_bytes())) if notes.exists() else []


def has_changed(note: Note) -> bool:
    """Whether the path has a copy, from which it now differs."""
    path = Path(note.path)
    copy = Path(note.copy)
    if not (note.copy and os.path.lexists(copy)):
        return False
    if copy.is_symlink() or path.is_symlink():
        return not (copy.is_symlink() and path.is_symlink() and copy.readlink() == path.readlink())
    return not (path.is_dir() if copy.is_dir() else path.is_file() and filecmp.cmp(path, copy))


def settle(notes: Path, work: Path, aside: Path | None) -> list[Path]:
    """After the ranks' end, return the older paths that they have changed, and free the disk.

    Args:
        notes: The common file. It then serves further ranks.
        work: The working folder.
        aside: With this folder, the ranks' versions go there, and the originals come back.

    Raises:
        OSError: A file can't be put back. The copies then stay.
    """
    every = read_notes(notes)
    kept = [note for note in every if note.copy]
    # The ranks may have removed an older folder and made it anew.
    older = {place for note in kept for place in (Path(note.path), *Path(note.path).parents)}
    new = [note for note in every if note.event == "new" and Path(note.path) not in older]
    notes.write_text("".join(json.dumps(note) + "\n" for note in new), "utf-8")
    changed = []
    for note in kept:
        path = Path(note.path)
        if not has_changed(note):
            with contextlib.suppress(OSError):  # an empty folder goes below
                os.unlink(note.copy)
            continue
        changed.append(path)
        if aside is not None:
            if os.path.lexists(path):
                _move(path, aside / place_in(work, path))
            _move(Path(note.copy), path)
    for copies in {note.copies for note in kept}:
        _remove_empty_folders(Path(copies))
    return changed


def discard(notes: Path) -> bool:
    """Nothing will be put back, so free the disk. Returns whether anything had been kept."""
    with contextlib.suppress(OSError), sole_writer(notes, wait=True):
        _write(notes, Note("over"))
    folders = {Path(note.copies) for note in read_notes(notes) if note.copy}
    for copies in folders:
        shutil.rmtree(copies, ignore_errors=True)
        _remove_empty_folders(copies)
    return bool(folders)


def _move(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.move(source, target)


def _remove_empty_folders(copies: Path) -> None:
    folders = [folder for folder, _, _ in os.walk(copies, topdown=False)]
    for folder in [*folders, copies.parent] if copies.parent.name == SET_ASIDE else folders:
        with contextlib.suppress(OSError):
            os.rmdir(folder)

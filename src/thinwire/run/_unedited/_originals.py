"""Keeps the older files that a first attempt replaces, so that a second one finds them again.

A script that has resumed may rename, remove or overwrite its checkpoint at its first save. What it
saves in its place is moved aside before a restart (`_created.py`), or is cut short by the kill. So
each rank first keeps the old file: by a hard link, or by a copy if it is overwritten in place.

Before the training that holds only for what the script has read, since it then also prepares data.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from thinwire.run._file_accesses import Access, Kind, place_in
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited._requests import SET_ASIDE


class Originals:
    """A rank's side.

    Args:
        mailbox: Gets the list of the kept files.
    """

    def __init__(self, mailbox: Mailbox):
        self._mailbox = mailbox
        # In the working folder, since a hard link can't lead to another disk.
        self._folder = Path.cwd() / SET_ASIDE / f"originals-{os.getpid()}"
        self._has_started = False
        self._read: set[Path] = set()  # with their folders
        self._handled: set[Path] = {Path(os.path.realpath(mailbox.folder))}

    def on_access(self, access: Access) -> bool:
        """Keep what is about to be lost. Returns whether a kept file or folder is being moved."""
        if access.kind in (Kind.READ, Kind.MAY_WRITE):
            if not self._is_training():
                path = Path(os.path.realpath(access.path))
                self._read.update([path, *path.parents])
            return False
        path = Path(access.path)
        is_moved = access.kind is Kind.MOVE and self._keep(Path(access.source), link=True)
        if not os.path.lexists(path):
            self._handled.add(path)
        elif access.kind in (Kind.REMOVE, Kind.MOVE):
            self._keep(path, link=True)
        elif access.kind is Kind.WRITE and path.is_file():
            self._keep(path, link=False)
        return is_moved

    def _is_training(self) -> bool:
        """A loader asks for each sample's file, so the answer is kept."""
        self._has_started = self._has_started or self._mailbox.started.exists()
        return self._has_started

    def _keep(self, path: Path, link: bool) -> bool:
        if not (path in self._read or self._is_training()):
            return False
        if not self._handled.isdisjoint([path, *path.parents]):  # it is new, or kept already
            return False
        files = [x for x in _files_in(path) if self._handled.isdisjoint([x, *x.parents])]
        for file in files:
            copy = self._folder / place_in(self._folder.parent.parent, file)
            try:
                copy.parent.mkdir(parents=True, exist_ok=True)
                _duplicate(file, copy, link)
                # Only now, or a rank that is killed would leave half a copy to be put back.
                with self._mailbox.originals(os.getpid()).open("a", encoding="utf-8") as notes:
                    notes.write(json.dumps([str(file), str(copy), str(self._folder)]) + "\n")
            except OSError:  # as on a full disk. The script goes on, but must not start again.
                self._mailbox.no_restart.write()
                with contextlib.suppress(OSError):
                    copy.unlink()
                return False
            self._handled.add(file)
        return bool(files)

    def discard(self) -> None:
        """Nothing starts again any more, so free the disk."""
        self._mailbox.originals(os.getpid()).unlink(missing_ok=True)
        _remove(self._folder)


def _files_in(path: Path) -> Iterator[Path]:
    if path.is_symlink() or path.is_file():
        yield path
    elif path.is_dir():
        for child in sorted(path.iterdir()):
            yield from _files_in(child)


def _duplicate(file: Path, copy: Path, link: bool) -> None:
    if link and not file.is_symlink():
        with contextlib.suppress(OSError):  # it lies on another disk, or on one without links
            return os.link(file, copy)
    shutil.copy2(file, copy, follow_symlinks=False)


def _remove(folder: Path) -> None:
    if folder.exists():
        shutil.rmtree(folder, ignore_errors=True)
        with contextlib.suppress(OSError):  # only if it is empty
            folder.parent.rmdir()


# The launcher's side. The ranks have ended.


def _kept(mailbox: Mailbox) -> Iterator[list[Path]]:
    for notes in mailbox.all_originals():
        for line in notes.read_bytes().splitlines():
            with contextlib.suppress(ValueError):  # a rank was killed in the midst of it
                yield [Path(name) for name in json.loads(line)]


def put_back(mailbox: Mailbox, folder: Path, aside: Path) -> list[Path]:
    """Give the older files their places again, and return those.

    Args:
        mailbox: That of the attempt.
        folder: The ranks' working folder.
        aside: Gets the attempt's own versions of those files.

    Raises:
        OSError: A file can't be put back. Its copy then stays.
    """
    kept = list(_kept(mailbox))
    for notes in mailbox.all_originals():
        notes.unlink()  # so that the launcher's end deletes no copy after an error
    # Of two ranks' copies of one file, the older is the original.
    kept.sort(key=lambda paths: paths[1].lstat().st_mtime_ns)
    restored: dict[Path, None] = {}
    for file, copy, _ in kept:
        if file in restored:
            continue
        if os.path.lexists(file):
            target = aside / place_in(folder, file)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(file, target)
        file.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(copy, file)
        restored[file] = None
    for _, _, copies in kept:
        _remove(copies)
    return list(restored)


def discard_originals(mailbox: Mailbox) -> None:
    """The run has ended without another start."""
    for _, _, copies in _kept(mailbox):
        _remove(copies)

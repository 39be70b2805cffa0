"""Keeps a second attempt from stumbling over the files of the first; see `restart.py`.

Each rank notes in the mailbox what it creates. When the ranks have been killed, the launcher moves
that aside, and puts back what they have replaced or removed (`run/_originals.py`). So the script
finds what it found the first time. Nothing else is touched, also in a folder of the ranks'.

Data stay, because making them again may take hours. No rule tells them from results for certain.
So each outermost new path is judged with all that is in it, and it counts as data if nothing was
written there during the training, and the ranks have downloaded it or have read most of it again.
"""

from __future__ import annotations

import contextlib
import functools
import json
import linecache
import os
import re
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

from thinwire._base.file_accesses import Access, Kind
from thinwire._base.system.files import appending, open_descriptor
from thinwire.run._file_accesses import listed, place_in, watch_own_files
from thinwire.run._originals import SMALL, Keeper, discard, has_changed, read_notes, settle
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.one_folder._requests import SET_ASIDE

_DOWNLOADS = re.compile(r"download|urlretrieve|extract_(archive|member)|://|\b(tar|unzip)\b")
"""Is searched in the names of the calling functions, and in a command line."""

_GUARD = re.compile(r"\bif not\b.*(exists|is_?dir|is_?file)")
_GUARD_LINES = 3

_KNOWN_FOLDERS = 4096

_MAX_FROM_OTHER_DISKS = 1 << 30
"""Bytes of unread files that are copied before their removal, where no hard link can keep them. A
script may begin by clearing a scratch disk that is larger than the working folder's."""

_MADE, _INSISTS, _DOWNLOADED, _TEMPORARY = "made", "insists", "downloaded", "temporary"
_BY_COMMAND, _MOVED, _READ = "by command", "moved", "read"
"""The marks of a path in the notes. A script that *insists* fails if the path is there."""


def note_creations(mailbox: Mailbox) -> Callable[[], None]:
    """Have this rank and its forked children note what they create. Returns how to stop."""
    notes = _Notes(mailbox.created(mailbox.rank), _Originals(mailbox))
    stop_watching = watch_own_files(notes.on_access)

    def stop() -> None:
        stop_watching()
        discard_originals(mailbox)

    return stop


def discard_originals(mailbox: Mailbox) -> None:
    """Nothing starts again any more, so free the disk."""
    if discard(mailbox.originals):
        mailbox.no_restart.write()


class _Originals:
    """Keeps all that a rank removes, and what it replaces, such as the checkpoint that it has
    resumed from. Before the training it may also prepare data anew, so it must have read that."""

    def __init__(self, mailbox: Mailbox):
        self._mailbox = mailbox
        self._work = Path.cwd()
        self._disk = self._work.stat().st_dev
        # In the working folder, since a hard link can't lead to another disk.
        copies = self._work / SET_ASIDE / f"originals-{os.getpid()}"
        self._keeper = Keeper(mailbox.originals, copies, self._work, self._wants, may_link=True)
        self._has_started = False
        self._read: set[Path] = set()
        self._room = _MAX_FROM_OTHER_DISKS

    def on_access(self, access: Access) -> bool:
        """See `Keeper`."""
        if access.kind in (Kind.READ, Kind.MAY_WRITE) and not self._is_training():
            self._read.add(Path(os.path.realpath(access.path)))
        try:
            return self._keeper.on_access(access)
        except OSError:  # as on a full disk. The script goes on, but must not start again.
            self._mailbox.no_restart.write()
            return False

    def _wants(self, path: Path, kind: Kind, status: os.stat_result) -> bool:
        if kind in (Kind.MAY_WRITE, Kind.COMMAND):
            return kind is Kind.MAY_WRITE and status.st_size <= SMALL
        if path in self._read or self._is_training():
            return True
        is_temporary = path.is_relative_to(os.path.realpath(tempfile.gettempdir()))
        if kind is not Kind.REMOVE or (is_temporary and not path.is_relative_to(self._work)):
            return False
        if status.st_dev != self._disk:
            self._room -= status.st_size
            if self._room < 0:
                raise OSError(f"{path} is too large to keep")
        return True

    def _is_training(self) -> bool:
        """A loader asks for each sample's file, so the answer is kept."""
        self._has_started = self._has_started or self._mailbox.started.exists()
        return self._has_started


class _Notes:
    """A rank's side: one line of JSON for each event, written before the event."""

    def __init__(self, file: Path, originals: _Originals):
        self._file = file
        self._originals = originals
        self._unread: set[str] = set()
        self._of_commands: tuple[str, ...] = ()
        self._real_folder = functools.lru_cache(_KNOWN_FOLDERS)(os.path.realpath)

    def on_access(self, access: Access) -> None:
        path = access.path
        if self._originals.on_access(access) and not os.path.lexists(path):
            # It will be back under its old name, so all that has the new one is in the way.
            self._write(path, [_BY_COMMAND, _INSISTS])
            return
        if access.kind not in (Kind.READ, Kind.MAY_WRITE):
            self._real_folder.cache_clear()  # it may be a link that changes
        elif self._unread or self._of_commands:
            self._on_read(self._real_path(path))
        if access.kind in (Kind.READ, Kind.REMOVE) or os.path.lexists(path):
            return
        self._unread.add(path)
        if access.kind is not Kind.COMMAND:
            # With this frame, the list would be a cycle that keeps the script's variables.
            frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]
            self._write(path, _marks_of(access, frames), access.source)
            return
        self._of_commands += (path + os.sep,)
        marks = [_BY_COMMAND, *([_DOWNLOADED] if _DOWNLOADS.search(access.source) else [])]
        self._write(path, marks)
        for parent in Path(path).parents:  # as of `mkdir -p`
            if not os.path.lexists(parent):
                self._write(str(parent), [_MADE])

    def _real_path(self, path: str) -> str:
        """As `realpath`, which takes too long for each sample's file."""
        if os.path.islink(path):
            return os.path.realpath(path)
        folder, name = os.path.split(path)
        return os.path.join(self._real_folder(folder), name)

    def _on_read(self, path: str) -> None:
        if path in self._unread or path.startswith(self._of_commands):
            self._unread.discard(path)
            self._write(path, [_READ])

    def _write(self, path: str, marks: list[str], source: str = "") -> None:
        with contextlib.suppress(OSError):  # on a full disk, the path then stays
            descriptor = open_descriptor(self._file, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            try:
                with appending(descriptor):
                    os.write(descriptor, (json.dumps([path, marks, source]) + "\n").encode())
            finally:
                os.close(descriptor)


def _marks_of(access: Access, frames: list[FrameType]) -> list[str]:
    """What the calls that create a path, innermost first, say of it."""
    marks = [_MOVED if access.kind is Kind.MOVE else _MADE]
    if any(_DOWNLOADS.search(frame.f_code.co_name) for frame in frames):
        marks.append(_DOWNLOADED)
    if any(_package(frame) == "tempfile" for frame in frames):
        marks.append(_TEMPORARY)
    elif access.flags & os.O_EXCL and _insists(frames):
        marks.append(_INSISTS)
    return marks


def _insists(frames: list[FrameType]) -> bool:
    """Whether the caller neither passes `exist_ok`, nor has just looked whether the path exists."""
    for frame in frames:
        if _package(frame) in ("os", "pathlib"):
            if frame.f_locals.get("exist_ok"):
                return False
        elif not frame.f_globals.get("__name__", "").startswith(
            ("thinwire.run.", "thinwire._base.", "thinwire.loop.observer.")
        ):
            numbers = range(frame.f_lineno - _GUARD_LINES, frame.f_lineno + 1)
            lines = (linecache.getline(frame.f_code.co_filename, number) for number in numbers)
            return not any(map(_GUARD.search, lines))
    return True


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


# The launcher's side.


@dataclass
class _Tree:
    """An outermost path that the ranks have created.

    Attributes:
        root: That path.
        own: The paths in it that they have created, with their marks. The root is one.
        foreign: The paths in it that they haven't.
    """

    root: Path
    own: dict[Path, set[str]] = field(default_factory=dict)
    foreign: list[Path] = field(default_factory=list)

    def fill(self, path: Path, created: dict[Path, set[str]], inherited: set[str]) -> None:
        """Add a path with all below it. What a program puts into a folder that it was given is its
        own."""
        marks = created.get(path, set()) | inherited
        if not marks - {_READ}:
            self.foreign.append(path)
            return
        self.own[path] = marks
        if path.is_dir() and not path.is_symlink():
            for child in sorted(path.iterdir()):
                self.fill(child, created, marks - {_READ} if _BY_COMMAND in marks else set())

    def is_result(self, began: float) -> bool:
        """Whether the script insists on making it, or has written there during the training."""
        made = {path: marks for path, marks in self.own.items() if _DOWNLOADED not in marks}
        is_insisted_on = any(_INSISTS in marks for marks in made.values())
        is_written = any(not path.is_dir() and path.lstat().st_mtime > began for path in made)
        return is_written or is_insisted_on

    @property
    def is_input(self) -> bool:
        """Whether the ranks have downloaded something into it, or have read most of it again."""
        sizes = {path: path.lstat().st_size for path in self.own if not path.is_dir()}
        read = sum(size for path, size in sizes.items() if _READ in self.own[path])
        is_downloaded = any(_DOWNLOADED in marks for marks in self.own.values())
        return is_downloaded or (read > 0 and 2 * read >= sum(sizes.values()))

    def movable(self) -> list[Path]:
        """The outermost of the ranks' paths that hold nothing foreign."""
        holders = {parent for path in self.foreign for parent in path.parents}
        free = [path for path in self.own if path not in holders]
        return [path for path in free if path == self.root or path.parent in holders]


def set_aside(mailbox: Mailbox, folder: Path) -> list[str]:
    """Move the results of ranks that have ended into a new folder below `folder`, their own.

    Returns:
        The lines that tell the user.

    Raises:
        OSError: An older file can't be put back.
    """
    folder = Path(os.path.realpath(folder))
    target = folder / SET_ASIDE / time.strftime("first-attempt-%Y%m%d-%H%M%S")
    moved = []
    lines = []
    for tree in _results(mailbox, folder):
        for path in tree.movable():
            name = place_in(folder, path)
            try:
                (target / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.move(path, target / name)
            except OSError as error:
                # Two joiners on one PC may both have noted a path outside their folders.
                if os.path.lexists(path):
                    lines.append(f"{path} can't be moved aside: {error}")
            else:
                moved.append(path)
        if tree.foreign:
            lines.append(f"{tree.root} stays, since the script may not have made {tree.foreign[0]}")
    if moved:
        names = listed(moved, folder)
        lines.insert(0, f"what the first attempt has created is now in {target}: {names}")
    if restored := settle(mailbox.originals, folder, target):
        names = listed(restored, folder)
        lines.append(f"what the first attempt has replaced or removed is back: {names}")
    return lines


def _results(mailbox: Mailbox, folder: Path) -> list[_Tree]:
    """The trees that are neither data nor caches."""
    began = mailbox.started.time() or time.time()
    results: list[_Tree] = []
    undecided: list[_Tree] = []
    inputs: list[_Tree] = []
    # What the script has prepared in place of removed files must not be mixed with those.
    removals = [x for x in read_notes(mailbox.originals) if x.event == "removed" and x.time < began]
    cleared = {Path(note.path).parent for note in removals if has_changed(note)}
    remade = {parent for place in cleared for parent in (place, *place.parents)}
    for tree in _trees(mailbox):
        if _TEMPORARY in tree.own[tree.root]:  # the next one gets another name
            continue
        is_cache = "cache" in tree.root.name.lower()
        parent = tree.root.parent
        is_beside_removed = parent in cleared and (parent != folder or tree.root.is_file())
        is_in_the_way = is_beside_removed or tree.root in remade
        with contextlib.suppress(OSError):  # somebody else is changing it
            if is_in_the_way or (not is_cache and tree.is_result(began)):
                results.append(tree)
            elif is_cache or tree.is_input:
                inputs.append(tree)
            else:
                undecided.append(tree)
    # A script that finds its train.bin won't make val.bin again, although it hasn't read that yet.
    beside_data = {tree.root.parent for tree in inputs if tree.root.parent != folder}
    beside_files = {tree.root.parent for tree in inputs if tree.root.is_file()}
    for tree in undecided:
        parent = tree.root.parent
        if not (parent in beside_data or (parent in beside_files and tree.root.is_file())):
            results.append(tree)
    return sorted(results, key=lambda tree: tree.root)


def _trees(mailbox: Mailbox) -> Iterator[_Tree]:
    created = _read_notes(mailbox)
    roots = {path for path, marks in created.items() if marks - {_READ} and os.path.lexists(path)}
    own_folder = os.path.realpath(mailbox.folder)
    for root in roots:
        if roots.isdisjoint(root.parents) and not root.is_relative_to(own_folder):
            tree = _Tree(root)
            with contextlib.suppress(OSError):
                tree.fill(root, created, set())
                yield tree


def _read_notes(mailbox: Mailbox) -> dict[Path, set[str]]:
    """The marks of each path that this host's ranks have created."""
    created: dict[Path, set[str]] = {}
    moves = []
    for file in mailbox.all_created():
        for line in file.read_bytes().splitlines():
            with contextlib.suppress(ValueError):  # a rank was killed in the midst of it
                path, marks, source = json.loads(line)
                if _MOVED in marks:
                    moves.append((Path(source), Path(path), set(marks) - {_MOVED}))
                else:
                    created.setdefault(Path(path), set()).update(marks)
    # An older file is still the user's under its new name. One rank may move what another has made.
    for source, target, marks in moves:
        if source not in created:
            continue
        inner = [path for path in created if path.is_relative_to(source)] if target.is_dir() else []
        for path in inner or [source]:
            new = created.setdefault(target / path.relative_to(source), set())
            new.update(created[path] - {_TEMPORARY, _INSISTS}, marks, {_MADE})
    return created

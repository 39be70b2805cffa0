"""Finds what has changed on this host's disk, whoever has done it.

It keeps the status of each entry of the folders that it follows. Linux says which entries to look
at again. Other systems tell too late for a collective, so there the folders are scanned.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections import deque
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import xxhash

from thinwire._base.system import opened
from thinwire.run._unedited.one_folder._requests import FILE_NOTE, FOLDER_NOTE, OF_ONE_HOST

MAX_HASHED = 4 << 20
"""Bytes up to which a polled file's content is compared, which takes a millisecond. Only the first
write to a mapped page changes a file's time."""

_MAX_WATCHED = 10_000
"""Stand-ins that get one of the system's watches. Only a scan looks into any further one."""

_FEW = 256
"""A folder with more entries is a data set. A brief scan looks into it only if it has changed."""


class State(NamedTuple):
    """What is at a path."""

    kind: Literal["file", "folder", "link", "stand-in"]
    inode: int
    size: int = 0
    modified: int = 0


class Found(NamedTuple):
    """A change. A state is None for a missing path.

    Attributes:
        is_replaced: Whether a rename or a removal has come before it.
    """

    path: str
    before: State | None
    now: State | None
    is_replaced: bool


class Disk:
    """One thread at a time may use it, apart from `scan`.

    Args:
        roots: Only the paths in these count. The first is the project's folder.

    Attributes:
        is_notified: Whether the system tells of all followed folders.
        polled: The files that may change without a notification, each with a digest if it is small.
        stand_ins: The inodes of those that the launcher has made.
    """

    def __init__(self, roots: Sequence[str]):
        self._roots = tuple(os.path.join(root, "") for root in roots)
        self.notifications = opened.Notifications(opened.ANY_CHANGE)
        self.is_notified = self.notifications.descriptor >= 0
        self._folders: dict[str, dict[str, State]] = {}
        self._resting: dict[str, int] = {}
        self._events: dict[str, int] = {}
        self.stand_ins: set[int] = set()
        self.polled: dict[str, int | None] = {}

    def follow(self, folder: str, num_entries: float = 0) -> None:
        """Take a folder as it is, with those above it, and with so many entries below it."""
        if folder in self._folders:
            return
        parent = os.path.dirname(folder)
        is_inside = parent != folder and os.path.join(parent, "").startswith(self._roots)
        if is_inside or (parent != folder and not os.path.isdir(folder)):
            self.follow(parent)
        pending = deque([folder] if os.path.isdir(folder) else [])
        while pending:
            self._watch(folder := pending.popleft())
            for name in _names_in(folder):
                path = os.path.join(folder, name)
                if not self._counts(path) or not (state := _state_of(path)):
                    continue
                if state.kind == "stand-in":  # a launcher that was killed has left it
                    with contextlib.suppress(OSError):
                        remove_stand_in(Path(path))
                    continue
                self._folders[folder][name] = state
                num_entries -= 1
                if state.kind == "folder" and num_entries > 0:
                    pending.append(path)

    def poll(self, path: str) -> None:
        """From now on, compare this file's content too."""
        if path not in self.polled:
            self.polled[path] = _fingerprint(path)

    def state(self, path: str) -> State | None:
        """As it was last seen."""
        folder, name = os.path.split(path)
        return self._folders.get(folder, {}).get(name)

    def accept(self, path: str, size: int | None = None) -> None:
        """The launcher itself has changed this path. Bytes beyond `size` are the script's."""
        self._read_events()
        self._events.pop(path, None)
        folder, name = os.path.split(path)
        if folder not in self._folders:
            return
        if not (state := _state_of(path)):
            self._folders[folder].pop(name, None)
            self._forget(path)
            return
        if state.kind == "stand-in" and len(self.stand_ins) < _MAX_WATCHED:
            self.notifications.watch(path)
            self.stand_ins.add(state.inode)
        if size is not None and state.size != size:
            state = state._replace(size=size)
            self._events[path] = 0
        self._folders[folder][name] = state
        if path in self.polled:
            self.polled[path] = _fingerprint(path)

    def scan(self, is_brief: bool = False) -> list[str]:
        """The paths that seem to have changed, for `changes`. It changes no state of theirs."""
        paths = []
        for folder, entries in list(self._folders.items()):
            with contextlib.suppress(OSError):
                modified = os.stat(folder).st_mtime_ns
                if is_brief and len(entries) > _FEW and self._resting.get(folder) == modified:
                    continue
            for name in {*_names_in(folder), *entries}:
                if _state_of(path := os.path.join(folder, name)) != entries.get(name):
                    paths.append(path)
        return paths

    def changes(self, suspects: Iterable[str] = (), written: Iterable[str] = ()) -> list[Found]:
        """All that the system has told of, and what has changed among these paths.

        Args:
            suspects: They are compared.
            written: They count as changed.
        """
        self._read_events()
        events, self._events = self._events, {}
        if events.pop("", 0):  # the system has dropped some
            suspects = [*suspects, *self.scan()]
        for path in suspects:
            events.setdefault(path, 0)
        for path in self.polled.keys() & events.keys():
            before = self.polled[path]
            self.polled[path] = _fingerprint(path)
            if None not in (before, self.polled[path]) and before != self.polled[path]:
                events[path] |= opened.MODIFIED
        for path in written:
            events[path] = events.get(path, 0) | opened.MODIFIED
        found: list[Found] = []
        for path in sorted(events):  # a folder comes before its entries
            self._examine(path, events, found)
        return found

    def _examine(
        self, path: str, events: dict[str, int], found: list[Found], is_gone: bool = False
    ) -> None:
        folder, name = os.path.split(path)
        if (entries := self._folders.get(folder)) is None or not self._counts(path):
            return
        flags = events.pop(path, 0)
        before = entries.get(name)
        now = None if is_gone else _state_of(path)
        # Two writes within one tick of the file system's clock leave the same status.
        is_written = flags & (opened.MODIFIED | opened.MOVED_IN | opened.CREATED)
        if now == before and not (now and is_written and now.kind != "stand-in"):
            return
        if now:
            entries[name] = now
        else:
            del entries[name]
        self._resting.pop(folder, None)
        was_folder, is_folder = (bool(x and x.kind == "folder") for x in (before, now))
        is_other = before and now and (before.inode != now.inode or flags & opened.CREATED)
        is_replaced = bool(is_other or flags & opened.MOVED_IN)
        if was_folder and is_folder and not is_replaced:
            return
        if os.path.join(path, "").startswith(self._roots) and not (was_folder and is_folder):
            found.append(Found(path, before, now, is_replaced))
        if is_folder:
            self._watch(path)
        if is_folder or was_folder:
            for inner in sorted({*self._folders.get(path, ()), *(_names_in(path) * is_folder)}):
                self._examine(os.path.join(path, inner), events, found, not is_folder)
        if not is_folder:
            self._forget(path)

    def _watch(self, folder: str) -> None:
        """Comes before the listing, so that no change falls between the two."""
        self._folders.setdefault(folder, {})
        with contextlib.suppress(OSError):
            self._resting[folder] = os.stat(folder).st_mtime_ns
            if not self.notifications.watch(folder) and os.access(folder, os.R_OK):
                self.is_notified = False  # the system's limit of watches is reached

    def _forget(self, folder: str) -> None:
        for name in self._folders.pop(folder, ()):
            self._forget(os.path.join(folder, name))

    def _read_events(self) -> None:
        for path, flags in self.notifications.read():
            if (above := self.state(os.path.dirname(path))) and above.kind == "stand-in":
                path, flags = os.path.dirname(path), 0
            self._events[path] = self._events.get(path, 0) | flags

    def _counts(self, path: str) -> bool:
        """Whether it may travel, or leads to a root that is yet to be made."""
        path = os.path.join(path, "")
        if not path.startswith(self._roots):
            return any(root.startswith(path) for root in self._roots[1:])
        return not OF_ONE_HOST.search(path.removeprefix(self._roots[0]))


def _state_of(path: str) -> State | None:
    with contextlib.suppress(OSError):
        status = os.lstat(path)
        if stat.S_ISDIR(status.st_mode):
            if is_stand_in(path):
                return State("stand-in", status.st_ino, len(_names_in(path)))
            return State("folder", status.st_ino)
        if stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
            kind = "file" if stat.S_ISREG(status.st_mode) else "link"
            return State(kind, status.st_ino, status.st_size, status.st_mtime_ns)
    return None


def _names_in(folder: str) -> list[str]:
    with contextlib.suppress(OSError):
        return os.listdir(folder)
    return []


def _fingerprint(path: str) -> int | None:
    with contextlib.suppress(OSError):
        if os.path.getsize(path) <= MAX_HASHED:
            return xxhash.xxh3_64_intdigest(Path(path).read_bytes())
    return None


def is_stand_in(path: str | Path) -> bool:
    """Whether it stands for another host's file; see `FILE_NOTE`."""
    return os.path.lexists(os.path.join(path, FILE_NOTE)) and not os.path.islink(path)


def make_stand_in(path: Path, owner: str, is_for_folder: bool = False) -> None:
    """Make a folder on which each reader fails that doesn't ask the launcher."""
    path.mkdir(exist_ok=is_for_folder)
    note = path / (FOLDER_NOTE if is_for_folder else FILE_NOTE)
    note.touch()
    with contextlib.suppress(OSError):  # on a full disk, its name must do
        text = f'"{path.name} is on {owner}. thinwire fetches it when Python opens it.\n'
        note.write_text(text, "utf-8")  # with an open quote, it is neither a table nor JSON


def remove_stand_in(path: Path) -> None:
    """Does nothing to any other path."""
    if is_stand_in(path):
        (path / FILE_NOTE).unlink()
        path.rmdir()  # `mv` may have put a file into it


def overwrite(path: Path, source: Path, old_size: int) -> None:
    """Put a file's content in place of the first `old_size` bytes of another, so that processes
    which hold that one see it. What they append, also meanwhile, stays behind it."""
    growth = source.stat().st_size - old_size
    with path.open("r+b") as file, source.open("rb") as content:
        end = os.fstat(file.fileno()).st_size
        if growth > 0:
            with path.open("ab", buffering=0) as appending:
                # One call takes the room for a log's new lines, so no other line falls into it.
                room = appending.write(bytes(min(growth, 64 << 20)))
                end = appending.tell() - room
        file.seek(old_size)
        appended = file.read(max(0, end - old_size))
        file.seek(0)
        shutil.copyfileobj(content, file)
        file.write(appended)
        if growth < 0:
            file.truncate()

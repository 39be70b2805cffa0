"""Which files of the working folder a script reads before it trains, and which it makes itself."""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from thinwire._base.file_accesses import Access, Kind, watch_files
from thinwire._base.importing import when_imported
from thinwire._base.patching import patch
from thinwire._base.system.files import state_folder
from thinwire._base.system.opened import OpenedFiles
from thinwire._base.system.processes import CAN_PASS_DESCRIPTORS, files_in_use
from thinwire.hosts._files.databases import INDEX, LOGS, Originals, parse_database

_CLOCK_TICK = 0.02
"""Seconds by which the time of a file's change may lag behind `time.time`."""

_WATCHED = 100
_GLANCE = 1000
"""The folders that the system is asked to watch, and the entries of each that are looked at."""

_SAMPLES = 8
"""So many files of one type, read from one subfolder, are samples. A joiner may draw others."""

_FROM_WORKER = 10_000
"""Paths that a worker reports. It doesn't learn when the training has begun."""


class Reads:
    """Watches this process and its workers, from `start` until `stop`.

    Args:
        root: The working folder. No reading outside it is noted.

    Attributes:
        databases: Those that were there before the script, as it has found them.
    """

    def __init__(self, root: Path):
        self.databases = Originals()
        self._root = root
        self._prefix = os.path.join(root, "")
        self._pid = os.getpid()
        self._read: dict[str, None] = {}
        self._written: set[str] = set()
        self._made: set[str] = set()
        self._names_at_start: dict[Path, set[str]] = {}
        self._program_spans: list[tuple[float, float]] = []
        self._program_started: float | None = None
        self._reported = 0
        self._thread = threading.local()
        self._stop_watching: Callable[[], None] | None = None
        self._of_workers: Any = None
        self._by_anybody: OpenedFiles | None = None
        # Imports read thousands of an environment's files, and the lobby reads pairings' secrets.
        folders = [sys.prefix, os.path.realpath(state_folder())]
        self._ignored = tuple(x + os.sep for x in folders if x.startswith(self._prefix))

    def start(self) -> None:
        """Begin to watch."""
        with contextlib.suppress(OSError):
            self._of_workers = tempfile.TemporaryFile("a+b", buffering=0)  # noqa: SIM115
        folders = dict(_nearest_folders(self._root))
        self._names_at_start = {x: names for x, names in folders.items() if len(names) < _GLANCE}
        self._by_anybody = OpenedFiles(folders)
        self._stop_watching = watch_files(self._on_access)
        if CAN_PASS_DESCRIPTORS:
            target = "multiprocessing.spawn.get_preparation_data"
            when_imported("multiprocessing.spawn", lambda x: patch(target, self._prepare, on=x))

    def _prepare(self, plain: Callable[[str], dict[str, Any]], name: str) -> dict[str, Any]:
        """A worker that isn't forked, as by default from Python 3.14 on, unpickles this first."""
        if self._of_workers is None or self._stop_watching is None:
            return plain(name)
        return plain(name) | {"thinwire's reads": _InWorker(self._root, self._of_workers.fileno())}

    def ignore_thread(self) -> None:
        """The calling thread is the launcher's, and not the script's."""
        self._thread.is_ignored = True

    def stop(self) -> None:
        """End the watching."""
        if self._stop_watching is not None:
            self._stop_watching()
            self._stop_watching = None
        self._end_program_span()
        while self._names_at_start:
            self._note_native_files(*self._names_at_start.popitem())

    def paths(self) -> list[Path]:
        """The files that were read, and the folders that were listed. Call once, after `stop`."""
        names = [*self._read, *(name for name in files_in_use() if self._is_inside(name))]
        if self._of_workers is not None:
            with self._of_workers as file:
                file.seek(0)
                names += map(os.fsdecode, file.read().split(b"\0")[:-1])
        paths = dict.fromkeys(Path(name) for name in names if os.path.exists(name))
        for database in list(paths):
            paths.pop(Path(f"{database}{INDEX}"), None)
        for (folder, suffix), count in Counter((x.parent, x.suffix) for x in paths).items():
            if count >= _SAMPLES and folder != self._root and suffix not in ("", ".py", ".pyc"):
                with contextlib.suppress(OSError):
                    paths.update((x, None) for x in folder.iterdir() if x.suffix == suffix)
        return [path for path in paths if not self.is_new(path)]

    def opened_by_anybody(self) -> list[Path]:
        """Files that a C library may have read, but also another program, such as a backup."""
        opened = self._by_anybody.finish() if self._by_anybody else []
        return [
            path for path in opened if str(path) not in self._written and self._is_inside(str(path))
        ]

    def is_new(self, path: Path) -> bool:
        """Whether the script made it. A joiner's script makes its own, and may insist on it."""
        return bool(self._made) and any(str(x) in self._made for x in (path, *path.parents))

    def outputs(self) -> list[Path]:
        """What the script has made or written."""
        return list(map(Path, {*self._made, *self._written}))

    def made(self) -> list[str]:
        """All that the script has made, anywhere but in the hidden folders that caches have."""
        outside = [path for path in self._made if not self._is_inside(path)]
        return sorted(self._made - {path for path in outside if f"{os.sep}." in path})

    def _note_native_files(self, folder: Path, names_at_start: set[str]) -> None:
        """Python doesn't see what a library's native code creates, so the folder is compared.

        What another program has made is not the script's own: a joiner may lack that program or
        its inputs, and a local joiner skips it.
        """
        names: set[str] = set()
        with contextlib.suppress(OSError):
            names = set(os.listdir(folder))
        for name in names - names_at_start:
            with contextlib.suppress(OSError):
                changed = (folder / name).lstat().st_ctime
                if not any(begin <= changed <= end for begin, end in self._program_spans):
                    self._made.add(str(folder / name))

    def _end_program_span(self) -> None:
        """A program counts as running from its start until the script next touches a file."""
        if (began := self._program_started) is not None:
            self._program_spans.append((began - _CLOCK_TICK, time.time()))
            self._program_started = None

    def _on_access(self, access: Access) -> None:
        if getattr(self._thread, "is_ignored", False) or access.kind is Kind.REMOVE:
            return
        if access.kind is Kind.COMMAND:
            self._thread.has_program = True
            self._program_started = self._program_started or time.time()
            return
        if getattr(self._thread, "has_program", False):
            self._thread.has_program = False
            self._end_program_span()
        with contextlib.suppress(Exception):  # or the script's own call would fail
            if access.kind is Kind.DATABASE:
                self._note_database(parse_database(access.path)[0])
            else:
                self._note(os.path.abspath(access.path), access)

    def _note_database(self, file: str) -> None:
        if not file:
            return
        path = os.path.abspath(file)
        if os.getpid() == self._pid and not self.is_new(Path(path)):
            self.databases.keep(path)
        for name in (path, *(path + ending for ending in LOGS)):
            if not os.path.lexists(name):
                self._made.add(name)
            elif self._is_inside(name):
                self._note_reading(name)

    def _note(self, path: str, access: Access) -> None:
        if access.flags & os.O_CREAT and not os.path.lexists(path):
            self._made.add(path)
        elif not self._is_inside(path):
            return
        elif access.kind in (Kind.WRITE, Kind.MAKE, Kind.MOVE) or access.flags & os.O_WRONLY:
            self._written.add(path)
        else:
            self._note_reading(path)

    def _note_reading(self, path: str) -> None:
        if os.getpid() == self._pid:
            self._read[path] = None
        elif self._of_workers is not None and self._reported < _FROM_WORKER:
            self._reported += 1
            self._of_workers.write(os.fsencode(path) + b"\0")

    def _is_inside(self, path: str) -> bool:
        return path.startswith(self._prefix) and not path.startswith(self._ignored)


@dataclass
class _InWorker:
    root: Path
    descriptor: int

    def __reduce__(self) -> tuple[Any, ...]:
        from multiprocessing.reduction import DupFd

        return _watch_worker, (self.root, DupFd(self.descriptor))


def _watch_worker(root: Path, descriptor: Any) -> None:
    """Report as a forked worker does."""
    reads = Reads(root)
    reads._pid = os.getppid()
    reads._of_workers = os.fdopen(descriptor.detach(), "ab", buffering=0)
    watch_files(reads._on_access)


def _nearest_folders(root: Path) -> Iterator[tuple[Path, set[str]]]:
    """The working folder and those below it, with their names, as far as a glance reaches."""
    folders = [root]
    for folder in itertools.islice(folders, _WATCHED):
        with contextlib.suppress(OSError), os.scandir(folder) as scan:
            entries = list(itertools.islice(scan, _GLANCE))
            if folder == root or not any(x.name in ("pyvenv.cfg", "conda-meta") for x in entries):
                folders += [Path(x) for x in entries if x.name[0] not in "._" and x.is_dir()]
                yield folder, {entry.name for entry in entries}

"""Opening, locking and replacing files.

Windows neither replaces nor deletes a file that any process has open or mapped. Close a file before
it is renamed, and replace it with `replace`, which waits for other programs.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import functools
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from thinwire._base.system import kind

PATIENCE = 10.0
"""Seconds for which another program may hold a file that is to be replaced."""

_KEEP_SIZE = 1
"""FALLOC_FL_KEEP_SIZE of linux/falloc.h."""


def open_descriptor(path: str | os.PathLike[str], flags: int, mode: int = 0o666) -> int:
    """`os.open`, for bytes: Windows would change their line endings."""
    return os.open(path, flags | getattr(os, "O_BINARY", 0), mode)


def write_at(descriptor: int, data: bytes, offset: int) -> None:
    """Write at a place in a file. One thread at a time may use the descriptor."""
    if hasattr(os, "pwrite"):
        os.pwrite(descriptor, data, offset)
    else:
        os.lseek(descriptor, offset, os.SEEK_SET)
        os.write(descriptor, data)


def lock(descriptor: int, *, wait: bool = False) -> None:
    """Keep other lockers out of an open file until it is closed. On Windows, readers too.

    Raises:
        BlockingIOError: somebody else has the lock, and `wait` is false.
        OSError: the file system has no locks.
    """
    from filelock import lock_descriptor

    if not lock_descriptor(descriptor, blocking=wait, poll_interval=0.01):
        raise BlockingIOError(errno.EAGAIN, "another process has locked the file")


def _unlock(descriptor: int) -> None:
    """Closing isn't enough where a forked child, such as a loader's worker, has the file too."""
    from filelock import unlock_descriptor

    with contextlib.suppress(OSError):
        unlock_descriptor(descriptor)


@contextlib.contextmanager
def sole_writer(path: Path, *, wait: bool = False) -> Iterator[None]:
    """Within, the file is locked, and anybody can still read it. Raises as `lock` does."""
    with open(_writers_lock(path), "ab") as file:
        lock(file.fileno(), wait=wait)
        try:
            yield
        finally:
            _unlock(file.fileno())


def has_writer(path: Path) -> bool:
    """Whether some process is the `sole_writer` of this file now."""
    with contextlib.suppress(OSError), open(_writers_lock(path), "rb") as file:
        try:
            lock(file.fileno())
        except BlockingIOError:
            return True
        _unlock(file.fileno())
    return False


def _writers_lock(path: Path) -> Path:
    return path.with_name(f".{path.name}.lock") if kind.WINDOWS else path


@contextlib.contextmanager
def appending(descriptor: int) -> Iterator[None]:
    """Within, a file that several processes append to can be written and read safely. Blocks.

    On Windows an append is a seek and then a write, so the processes take turns.
    """
    if sys.platform != "win32":
        yield
        return
    with contextlib.suppress(OSError):  # a file system without locks
        lock(descriptor, wait=True)
    try:
        yield
    finally:
        _unlock(descriptor)


def claim(path: Path) -> BinaryIO | None:
    """Make and lock a file, until it is closed or the process ends. None if another has it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    file = path.open("ab")
    try:
        lock(file.fileno())
    except BlockingIOError:
        file.close()
        return None
    except OSError:
        pass  # a file system without locks
    return file


def state_folder() -> Path:
    """The user's folder for what outlasts a run, and must not be shared with its output."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "thinwire")


def cache_folder() -> Path:
    """The user's folder for what can be made again."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "thinwire")


def replace(source: str | os.PathLike[str], target: str | os.PathLike[str]) -> Path:
    """`os.replace`, which returns the target. Blocks.

    On Windows, a virus scanner or a reader often holds one of the two for a moment.

    Raises:
        PermissionError: one is still held after `PATIENCE` seconds.
    """
    until = time.monotonic() + PATIENCE
    while True:
        try:
            os.replace(source, target)
            return Path(target)
        except PermissionError:
            if not kind.WINDOWS:
                raise
            if time.monotonic() > until:
                reason = "another program has it open, or it is read-only"
                raise PermissionError(errno.EACCES, reason, os.fspath(target)) from None
        time.sleep(0.05)


@contextlib.contextmanager
def private_file(text: str) -> Iterator[str]:
    """The name of a temporary file with this text, which only this user can read.

    On Windows, a `NamedTemporaryFile` can't be opened by its name.
    """
    descriptor, name = tempfile.mkstemp(prefix="thinwire-")
    try:
        with open(descriptor, "wb") as file:
            file.write(text.encode())
        yield name
    finally:
        with contextlib.suppress(OSError):
            os.unlink(name)


def bypass_cache(descriptor: int, wanted: bool) -> bool:
    """Write past the system's cache, or not; whether that is a change. Only Linux can."""
    if not hasattr(os, "O_DIRECT"):
        return False
    import fcntl

    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
    if bool(flags & os.O_DIRECT) == wanted:
        return False
    with contextlib.suppress(OSError):  # some file systems can't
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags ^ os.O_DIRECT)
        return True
    return False


def reserve(descriptor: int, offset: int, size: int) -> None:
    """Keep room on the disk beyond a file's end, which stays where it is. Only Linux can.

    Raises:
        OSError: no space left; whatever else goes wrong, such as a file system that can't, doesn't
            matter.
    """
    allocate = _fallocate()
    if allocate is not None and allocate(descriptor, _KEEP_SIZE, offset, size):
        number = ctypes.get_errno()
        if number in (errno.ENOSPC, errno.EDQUOT):
            raise OSError(number, os.strerror(number))


@functools.cache
def _fallocate() -> Any:
    """The C library's, which Python has only in the form that makes the file longer."""
    function = kind.linux_function("fallocate64")
    if function is not None:
        function.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]
    return function


def allow_open_files(count: int) -> None:
    """Raise this process's limit of open files to `count`, if the system allows that."""
    if sys.platform == "win32":
        return  # sockets don't count there
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, count), hard))

"""Main memory that a process shares with those it starts. It has no file, and ends with them.

On Linux it is a `memfd`, which doesn't count against the size of `/dev/shm`. On macOS it is POSIX
shared memory whose name is removed at once. A child inherits the descriptor of either. On Windows
each segment is a section of the paging file, with a random name and the user's own rights.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import mmap
import os
import secrets
import weakref
from collections.abc import Iterable
from typing import Any, Self

from thinwire._base.system import kind

GRANULE = 1 << 16
"""A segment's size is a multiple of this, which is one of every system's page size."""


class Region:
    """Memory that grows by segments. One process adds them, and any other may map them.

    Args:
        handle: That of a region which this process's parent has made with `create`.

    Attributes:
        size: The bytes of the segments that this process has added.
    """

    def __init__(self, handle: str):
        self.handle = handle
        self.size = 0

    @classmethod
    def create(cls, limit: int) -> Self:
        """An empty region that may grow to so many bytes. Raises an OSError."""
        if kind.WINDOWS:
            return cls("")
        descriptor = _memory_file() if kind.LINUX else _unlinked_memory(limit)
        region = cls(f"{descriptor}:{os.fstat(descriptor).st_ino}")
        weakref.finalize(region, os.close, descriptor)
        return region

    def adopt(self) -> None:
        """In the child: keep the region from the programs that it starts. Raises an OSError."""
        if self.handle:
            os.set_inheritable(self._descriptor(), False)

    def grow(self, size: int) -> tuple[str, mmap.mmap]:
        """Add a segment of zeros. Returns its key for `map`, and its memory. Raises an OSError."""
        if not self.handle:
            key = f"Local\\thinwire-{secrets.token_hex(16)}"
            memory = _section(key, size)
        else:
            key = str(self.size)
            if kind.LINUX:  # so that the system counts these pages as taken from now on
                os.posix_fallocate(self._descriptor(), self.size, size)
            memory = self.map(key, size)
        self.size += size
        return key, memory

    def map(self, key: str, size: int) -> mmap.mmap:
        """A segment's memory. Raises an OSError, or a ValueError if there is no such segment."""
        if self.handle:
            return mmap.mmap(self._descriptor(), size, offset=int(key))
        # `mmap` alone would make a new section of zeros if the other process has ended.
        winapi: Any = importlib.import_module("_winapi")
        section = winapi.OpenFileMapping(winapi.FILE_MAP_READ, False, key)
        try:
            return _section(key, size)
        finally:
            winapi.CloseHandle(section)

    def _descriptor(self) -> int:
        descriptor, inode = map(int, self.handle.split(":"))
        if os.fstat(descriptor).st_ino != inode:  # the number may be one of the script's files now
            raise OSError(errno.EBADF, "the script has closed its descriptor")
        return descriptor


def inheriting(handles: Iterable[str]) -> dict[str, Any]:
    """The options of `subprocess.Popen` by which a child gets these regions."""
    descriptors = [int(handle.partition(":")[0]) for handle in handles if handle]
    return {"pass_fds": descriptors} if descriptors else {}


def _memory_file() -> int:
    if hasattr(os, "memfd_create"):
        descriptor = os.memfd_create("thinwire")
    elif create := kind.linux_function("memfd_create"):  # conda's Python is built for an old libc
        descriptor = create(b"thinwire", 0)
    else:
        descriptor = -1
    if descriptor < 0:
        raise OSError(errno.ENOSYS, "this system has no memfd_create")
    os.set_inheritable(descriptor, False)
    with contextlib.suppress(OSError):  # others can't reach this process's descriptors anyway
        os.fchmod(descriptor, 0o600)
    return descriptor


def _unlinked_memory(limit: int) -> int:
    posix: Any = importlib.import_module("_posixshmem")
    name = f"/thinwire-{secrets.token_hex(10)}"  # macOS allows 31 characters
    descriptor = posix.shm_open(name, os.O_CREAT | os.O_EXCL | os.O_RDWR, mode=0o600)
    try:
        posix.shm_unlink(name)
        # macOS lets the size be set only once. Pages that nobody has touched take no memory.
        os.ftruncate(descriptor, limit)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _section(name: str, size: int) -> mmap.mmap:
    options: dict[str, Any] = {"tagname": name}
    return mmap.mmap(-1, size, **options)

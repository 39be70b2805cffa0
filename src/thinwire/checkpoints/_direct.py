"""Writing large files past the operating system's cache.

What a training saves it doesn't read again soon. In the cache it would cost the cores that train
the finding, filling and flushing of as many pages, and push the training data out of it.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os

from thinwire._base.posix import fcntl

_PIECE = 4 << 20
"""Bytes written at once: a whole number of any disk's blocks."""


class DirectFile:
    """A file that is written from its beginning to its end, through the cache where need be."""

    def __init__(self, path: str | os.PathLike[str]):
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o666)
        self._direct(True)
        self._piece = memoryview(mmap.mmap(-1, _PIECE))  # begins with a page, as the disk demands
        self._filled = 0

    def write(self, data: memoryview | bytes) -> None:
        """Add to the end."""
        data = memoryview(data).cast("B")
        while data:
            taken = min(len(data), _PIECE - self._filled)
            self._piece[self._filled : self._filled + taken] = data[:taken]
            self._filled += taken
            data = data[taken:]
            if self._filled == _PIECE:
                self._flush()

    def sync(self) -> None:
        """Have all that was written be on the disk. Nothing can be added after it."""
        self._direct(False)  # the last piece is no whole number of blocks
        self._flush()
        os.fsync(self._file)

    def clear(self) -> None:
        """Give the space back."""
        os.truncate(self._file, 0)

    def close(self) -> None:
        """What wasn't synced may be lost."""
        os.close(self._file)

    def _flush(self) -> None:
        rest, self._filled = self._piece[: self._filled], 0
        while rest:
            try:
                rest = rest[os.write(self._file, rest) :]
            except OSError as error:
                if error.errno != errno.EINVAL or not self._direct(False):
                    raise

    def _direct(self, wanted: bool) -> bool:
        """Write past the cache, or not; whether that is a change. Some file systems can't."""
        flags = fcntl.fcntl(self._file, fcntl.F_GETFL)
        past = getattr(os, "O_DIRECT", 0)
        if bool(flags & past) == wanted:
            return False
        with contextlib.suppress(OSError):
            fcntl.fcntl(self._file, fcntl.F_SETFL, flags ^ past)
            return True
        return False

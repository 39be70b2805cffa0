"""What is in a file that may be sent. A run lists its files several times, and reads them once."""

from __future__ import annotations

import functools
import hashlib
import os
import sys
import time
from pathlib import Path
from typing import NamedTuple

from thinwire._base.secrets import PIECE, is_key_file, is_searched
from thinwire.hosts._messages import File

_COARSEST_TICK = 2.0
_FINE_TICK = 0.1
"""Seconds between two times that FAT can store, and a bound for systems that store fractions."""

_REMEMBERED = 1_000_000
"""Files. That is more than a run may send."""


class Content(NamedTuple):
    """A file's bytes, their SHA-256, and whether they seem to hold a secret."""

    size: int
    digest: str
    is_key: bool


def content_of(file: Path, status: os.stat_result) -> Content:
    """Read a file, unless it has had this status at an earlier call."""
    read = _read if is_settled(status, time.time()) else _read.__wrapped__
    return read(str(file), status.st_size, status.st_ino, status.st_mtime_ns, status.st_ctime_ns)


def is_settled(status: os.stat_result, moment: float) -> bool:
    """Whether a change after this moment would show in the status. A second change within one tick
    of the file system's clock leaves the times equal."""
    tick = _FINE_TICK if status.st_mtime_ns % 10**9 else _COARSEST_TICK
    return moment - max(status.st_mtime, status.st_ctime) > tick


def described(name: str, source: Path | bytes, status: os.stat_result | None = None) -> File:
    """A file as it is offered. `status` is that of the path, if the caller has it."""
    if isinstance(source, bytes):
        return File(name, len(source), hashlib.sha256(source).hexdigest())
    size, digest, _ = content_of(source, status or source.stat())
    return File(name, size, digest)


def digest_of(path: Path | str, size: int = sys.maxsize) -> str:
    """The SHA-256 of a file, or of its first bytes."""
    digest = hashlib.sha256()
    # `hashlib.file_digest` would clear a large buffer for each small file.
    with open(path, "rb", buffering=0) as stream:
        while piece := stream.read(min(size, 1 << 16)):
            digest.update(piece)
            size -= len(piece)
    return digest.hexdigest()


@functools.lru_cache(maxsize=_REMEMBERED)
def _read(path: str, size: int, *_state: int) -> Content:
    if size > PIECE or not is_searched(path, size):
        # The digest first: a secret that is added in between then keeps the file here.
        return Content(size, digest_of(path), is_key_file(path, size))
    with open(path, "rb", buffering=0) as stream:
        data = stream.read(size)
    return Content(len(data), hashlib.sha256(data).hexdigest(), is_key_file(path, size, data=data))

"""One file of a checkpoint: whole or not there.

It is an ordinary file of `torch.save`. That is a zip archive whose every entry has a checksum, with
its table of contents at the end, so that a file that was cut off or changed is told by any program
that reads zip archives.

It is written past the operating system's cache. A training doesn't read it again soon, and in the
cache it would cost the cores that train as many pages, and push the training data out.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import pickle
import zipfile
from collections import OrderedDict
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any, cast

import torch

from thinwire._base.system.files import bypass_cache, open_descriptor, replace
from thinwire.errors import InputError, ThinwireError

FORMAT = 2
"""Of what is in the files; readers refuse higher ones."""

_PIECE = 4 << 20
"""Bytes written at once: a whole number of any disk's blocks."""


def partial(name: str) -> str:
    """What a file is called until it is whole."""
    return f"{name}.partial"


def as_state_dict(weights: Mapping[str, Any]) -> dict[str, Any]:
    """Weights for a file that `load_state_dict` takes: the format goes into torch's metadata."""
    state = OrderedDict(weights)
    vars(state)["_metadata"] = {**getattr(weights, "_metadata", {}), "thinwire": {"format": FORMAT}}
    return state


def _marker(value: Any) -> dict[str, int] | None:
    return getattr(value, "_metadata", {}).get("thinwire")


def write_file(path: Path, value: Mapping[str, Any]) -> None:
    """Write a file under its name only when all of it is on the disk.

    Raises:
        OSError: it could not be written: of it only its announcement is left.
    """
    unfinished = path.with_name(partial(path.name))
    with contextlib.closing(DirectFile(unfinished)) as file:
        try:
            marked = value if _marker(value) else {"format": FORMAT, **value}
            torch.save(marked, cast(IO[bytes], file))
            file.sync()
        except BaseException:
            with contextlib.suppress(OSError):
                file.clear()
            raise
    replace(unfinished, path)
    sync_folder(path.parent)


def save_model(path: Path, weights: Mapping[str, Any]) -> None:
    """Write a state dict that plain torch loads, also on a machine without an accelerator.

    Raises:
        ThinwireError: it can't be written.
    """
    state = as_state_dict(weights)
    state.update({name: x.cpu() for name, x in state.items() if torch.is_tensor(x)})
    try:
        path.parent.mkdir(exist_ok=True)
        write_file(path, state)
    except OSError as error:
        raise ThinwireError(f"{path} cannot be written: {error.strerror}") from None


def sync_folder(folder: Path) -> None:
    """Have the names in a folder survive a loss of power, where its file system can."""
    with contextlib.suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def is_intact(path: Path) -> bool:
    """Whether a file is there and has the bytes that were written."""
    try:
        with zipfile.ZipFile(path) as archive:
            if archive.testzip() is not None:
                return False
        torch.load(path, mmap=True, weights_only=True)  # the archive's own headers
    except pickle.UnpicklingError:
        return True  # of somebody else: who reads it says so
    except Exception:  # zipfile has no end of them
        return False
    return True


def read_file(source: Path | IO[bytes], name: str = "") -> dict[str, Any]:
    """What a file holds, in the host's memory; nothing in it is run.

    Args:
        source: an intact file.
        name: for messages, where it isn't the source's own.

    Raises:
        InputError: a later version wrote it, or something else.
    """
    name = name or str(source)
    try:
        found = torch.load(source, map_location="cpu", weights_only=True)
    except Exception as error:
        raise InputError(f"{name} is not a thinwire checkpoint: {error}") from error
    version = (_marker(found) or found).get("format") if isinstance(found, dict) else None
    if not isinstance(version, int):
        raise InputError(f"{name} is not a thinwire checkpoint")
    if version > FORMAT:
        raise InputError(
            f"{name} was written by a later version of thinwire (format {version}, this "
            f"one reads up to {FORMAT}): resume with that version"
        )
    return found


class DirectFile:
    """A file that is written from its beginning to its end, through the cache where need be.

    An error waits until `sync`: raised in torch's writer, it would be covered by those that torch
    raises itself in ending the archive.
    """

    def __init__(self, path: str | os.PathLike[str]):
        self._file = open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        bypass_cache(self._file, True)
        self._piece = memoryview(mmap.mmap(-1, _PIECE))  # begins with a page, as the disk demands
        self._filled = 0
        self._error: OSError | None = None

    def write(self, data: memoryview | bytes) -> int:
        """Add to the end."""
        rest = memoryview(data).cast("B")
        while rest and self._error is None:
            taken = min(len(rest), _PIECE - self._filled)
            self._piece[self._filled : self._filled + taken] = rest[:taken]
            self._filled += taken
            rest = rest[taken:]
            if self._filled == _PIECE:
                try:
                    self._write_piece()
                except OSError as error:
                    self._error = error
        return len(data)

    def flush(self) -> None:
        """Nothing: the file is flushed once, at its end."""

    def sync(self) -> None:
        """Have all that was written be on the disk. Nothing can be added after it."""
        if self._error is not None:
            raise self._error
        bypass_cache(self._file, False)  # the last piece is no whole number of blocks
        self._write_piece()
        os.fsync(self._file)

    def clear(self) -> None:
        """Give the space back."""
        os.truncate(self._file, 0)

    def close(self) -> None:
        """What wasn't synced may be lost."""
        os.close(self._file)

    def _write_piece(self) -> None:
        rest, self._filled = self._piece[: self._filled], 0
        while rest:
            try:
                rest = rest[os.write(self._file, rest) :]
            except OSError as error:
                if error.errno != errno.EINVAL or not bypass_cache(self._file, False):
                    raise

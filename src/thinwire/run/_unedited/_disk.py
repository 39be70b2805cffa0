"""Finds the full disk behind an error. `torch.save` reports one as "unexpected pos 832 vs 726"."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
import traceback
from collections.abc import Iterable
from pathlib import PurePath

_FULL = 4 << 20
"""Free bytes below which a disk counts as full. Some file systems refuse before the last block."""


def full_disk(paths: Iterable[str | os.PathLike[str]]) -> str:
    """A sentence on the first of these files or folders whose disk is full; empty if none is.

    The temporary folder is looked at last.
    """
    with contextlib.suppress(OSError):  # no folder takes a temporary file
        paths = [*paths]
        paths.append(tempfile.gettempdir())
    for path in paths:
        with contextlib.suppress(OSError, ValueError):
            folder = os.path.abspath(os.path.dirname(path) if os.path.isfile(path) else path)
            usage = shutil.disk_usage(folder)
            # An image that can only be read has no free byte either, and /proc has no size.
            if usage.total and usage.free < _FULL and os.access(folder, os.W_OK):
                return f"The disk of {folder} is full"
    return ""


def full_disk_behind(error: BaseException) -> str:
    """`full_disk` of the paths that the failed calls hold, and of the working folder."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    values = [value for frame in reversed(frames) for value in frame.f_locals.values()]
    # Not by isinstance, which would wake a lazy object.
    paths = [value for value in values if issubclass(type(value), str | PurePath)]
    return full_disk([*filter(None, paths), os.curdir])

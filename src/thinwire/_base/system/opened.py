"""Which files of some folders get opened, by any process and in any language. Only Linux tells."""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Iterable
from pathlib import Path

from thinwire._base.system import kind

_EVENT = struct.Struct("iIII")
_IN_OPEN = 0x20
_IN_ISDIR = 0x40000000


class OpenedFiles:
    """Watches these folders, without their subfolders. The system keeps the first 16,384 events."""

    def __init__(self, folders: Iterable[Path]):
        begin = kind.linux_function("inotify_init1")
        self._descriptor: int = begin(os.O_NONBLOCK | os.O_CLOEXEC) if begin else -1
        self._folders: dict[int, Path] = {}
        if self._descriptor >= 0:
            watch = kind.linux_function("inotify_add_watch")
            self._folders = {watch(self._descriptor, bytes(x), _IN_OPEN): x for x in folders}

    def finish(self) -> list[Path]:
        """End the watch, and return the files."""
        if self._descriptor < 0:
            return []
        events = b""
        with contextlib.suppress(OSError):
            events = os.read(self._descriptor, 8 << 20)
        os.close(self._descriptor)
        self._descriptor = -1
        files: dict[Path, None] = {}
        offset = 0
        while offset < len(events):
            watch, mask, _, size = _EVENT.unpack_from(events, offset)
            offset += _EVENT.size + size
            if size and not mask & _IN_ISDIR:
                name = os.fsdecode(events[offset - size : offset].rstrip(b"\0"))
                files[self._folders[watch] / name] = None
        return list(files)

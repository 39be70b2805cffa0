"""What any process does with files, in any language: the system's notifications, which only Linux
gives at once, and the files that processes hold."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Literal

import psutil

from thinwire._base.system import kind
from thinwire._base.system.processes import linux_mappings

# These are the flags of inotify(7).
MODIFIED = 0x2
MOVED_IN = 0x80
CREATED = 0x100
OVERFLOW = 0x4000
ANY_CHANGE = 0x3CE
_OPENED = 0x20
_OF_FOLDER = 0x40000000

_EVENT = struct.Struct("iIII")

Hold = Literal["read", "write", "append", "map"]
"""How a process holds a file. "map" is a mapping whose writes reach the file."""

_BY_MODE: dict[str, tuple[Hold, ...]] = {
    "r": ("read",),
    "w": ("write",),
    "a": ("write", "append"),
    "r+": ("read", "write"),
    "a+": ("read", "write", "append"),
}


class Notifications:
    """Events of the entries of some folders. Each is queued before the call that causes it returns,
    which no library that delivers them by a thread can promise.

    Attributes:
        descriptor: For `has_events`; -1 on other systems.
    """

    def __init__(self, events: int):
        begin = kind.linux_function("inotify_init1")
        self.descriptor: int = begin(os.O_NONBLOCK | os.O_CLOEXEC) if begin else -1
        self._add = kind.linux_function("inotify_add_watch")
        self._events = events
        self._folders: dict[int, str] = {}

    def watch(self, folder: str) -> bool:
        """Add a folder, without its subfolders. Returns False if the system can't."""
        if self.descriptor < 0:
            return False
        number = self._add(self.descriptor, os.fsencode(folder), self._events)
        if number >= 0:
            self._folders[number] = folder
        return number >= 0

    def read(self) -> Iterator[tuple[str, int]]:
        """Each new event's path and flags. The system keeps 16,384, and then says `OVERFLOW`."""
        while has_events(self.descriptor):
            events = os.read(self.descriptor, 1 << 18)
            offset = 0
            while offset < len(events):
                number, flags, _, size = _EVENT.unpack_from(events, offset)
                offset += _EVENT.size + size
                name = os.fsdecode(events[offset - size : offset].rstrip(b"\0"))
                if flags & OVERFLOW:
                    yield "", flags
                elif name:
                    yield os.path.join(self._folders[number], name), flags

    def lend(self, address: bytes) -> bool:
        """Send the descriptor to `borrow_notifications`. Returns whether there is one."""
        if self.descriptor < 0 or sys.platform != "linux":
            return False
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.connect(address)
            socket.send_fds(sock, [b"."], [self.descriptor])
        return True

    def close(self) -> None:
        """End the watch."""
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


def borrow_notifications(ask: Callable[[bytes], bool]) -> int:
    """Another process's descriptor, or -1. `ask` has that process `lend` it to an address."""
    if not kind.LINUX or sys.platform != "linux":
        return -1
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind("")  # the system chooses a name
        if not ask(sock.getsockname()):
            return -1
        return socket.recv_fds(sock, 1, 1, socket.MSG_CMSG_CLOEXEC)[1][0]


def has_events(descriptor: int) -> bool:
    """Whether `Notifications` has any. Another process may ask with a copy of the descriptor."""
    if descriptor < 0 or sys.platform == "win32":
        return False
    import fcntl
    import termios

    return any(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))


class OpenedFiles:
    """Watches which files of these folders get opened."""

    def __init__(self, folders: Iterable[Path]):
        self._notifications = Notifications(_OPENED)
        for folder in folders:
            self._notifications.watch(str(folder))

    def finish(self) -> list[Path]:
        """End the watch, and return the files."""
        with contextlib.closing(self._notifications):
            events = list(self._notifications.read())
        return list({Path(path): None for path, flags in events if path and not flags & _OF_FOLDER})


def files_held(pids: Iterable[int]) -> dict[str, set[Hold]]:
    """The files that these processes and their descendants have open or mapped, apart from their
    standard streams. Only Linux tells how, so elsewhere any open file may be held in all ways."""
    held: defaultdict[str, set[Hold]] = defaultdict(set)
    processes: set[psutil.Process] = set()
    for pid in pids:
        with contextlib.suppress(psutil.Error):
            processes |= {process := psutil.Process(pid), *process.children(recursive=True)}
    for process in processes:
        with contextlib.suppress(OSError, psutil.Error):  # it has just ended
            for path, holds in _held_by(process):
                held[path].update(holds)
    return dict(held)


def _held_by(process: psutil.Process) -> Iterator[tuple[str, tuple[Hold, ...]]]:
    for file in process.open_files():
        if file.fd in (0, 1, 2):
            continue
        # Only Linux has a mode. Elsewhere, Python's mappings keep their files open.
        yield file.path, _BY_MODE.get(getattr(file, "mode", ""), ("read", "write", "map"))
    if kind.LINUX:
        for path, rights in linux_mappings(process.pid):
            if path.startswith("/"):
                is_shared = rights.startswith("rw") and rights.endswith("s")
                yield path, ("read", "write", "map") if is_shared else ("read",)

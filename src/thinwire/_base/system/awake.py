"""Keeping a PC from falling asleep because nobody types. A closed lid still puts it to sleep."""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
import threading
from collections.abc import Iterator

from thinwire._base.system import kind

_CONTINUOUS = 0x80000000
_SYSTEM_REQUIRED = 0x1

_SYSTEMD = "/run/systemd/system"
"""Exists where systemd runs the machine, and so not in a container."""

_WHY = "a training is running"

# A desktop's timer heeds "sleep", which systemd may refuse to a remote user. Each tool holds its
# lock while `cat` runs, and that ends with this process.
_ON_LINUX = " || ".join(
    [
        f"systemd-inhibit --what=sleep:idle --who=thinwire --why='{_WHY}' cat",
        f"gnome-session-inhibit --inhibit suspend --app-id thinwire --reason '{_WHY}' cat",
        f"systemd-inhibit --what=idle --who=thinwire --why='{_WHY}' cat",
    ]
)


@contextlib.contextmanager
def staying_awake() -> Iterator[None]:
    """Within, the system's idle timer doesn't suspend it, where it allows that. Never raises."""
    if kind.WINDOWS:
        set_state = vars(ctypes)["WinDLL"]("kernel32").SetThreadExecutionState
        before = set_state(ctypes.c_uint32(_CONTINUOUS | _SYSTEM_REQUIRED))
        try:
            yield
        finally:
            set_state(ctypes.c_uint32(_CONTINUOUS | before))
        return
    if not (kind.MACOS or os.path.isdir(_SYSTEMD)):
        yield
        return
    reading, writing = os.pipe()
    with contextlib.suppress(OSError):
        holder = subprocess.Popen(
            ["caffeinate", "-i", "cat"] if kind.MACOS else ["/bin/sh", "-c", _ON_LINUX],
            stdin=reading,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # without a terminal, nothing asks for a password there
        )
        threading.Thread(target=holder.wait, daemon=True).start()
    os.close(reading)
    try:
        yield
    finally:
        os.close(writing)

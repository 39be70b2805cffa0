"""Temporary folders that don't outlast their process for long, however it ends.

The process locks a file in its folder, and the system ends that lock with the process. Whoever
makes the next such folder removes those without a lock, and so does the guard of a `ProcessTree`.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import tempfile
from pathlib import Path

from thinwire._base.system.files import lock
from thinwire._base.system.names import extended_path
from thinwire._base.system.processes import in_forked_children

_PREFIX = "thinwire-"

_OWNER = "owner.lock"
"""It is empty until it is locked, and stays so on a file system without locks."""


class Scratch:
    """A new folder that only this user can read, in `parent` or in the system's temporary folder.

    Unlike a `TemporaryDirectory`, it isn't removed when a fork of this process ends.

    Raises:
        OSError: the folder can't be made.
    """

    def __init__(self, parent: str | None = None):
        remove_abandoned(parent)
        self.path = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))
        try:
            self._owner = (self.path / _OWNER).open("wb", buffering=0)
        except OSError:
            self.path.rmdir()
            raise
        with contextlib.suppress(OSError):
            lock(self._owner.fileno())
            self._owner.truncate(1)
        in_forked_children(self._owner.close)  # or a loader's worker would keep the lock

    def keep_across_exec(self) -> None:
        """Keep the folder for a program that replaces this process."""
        os.set_inheritable(self._owner.fileno(), True)

    def remove(self) -> None:
        """Remove the folder with all in it. What is still in use goes with a later run."""
        self._owner.close()
        _remove(self.path)


def lasting_folder(name: str) -> Path:
    """A temporary folder that only this user can write, and that later processes get again."""
    user = os.geteuid() if hasattr(os, "geteuid") else ""  # Windows has a folder for each user
    folder = Path(tempfile.gettempdir(), f"{_PREFIX}{name}{user}")
    with contextlib.suppress(OSError):
        folder.mkdir(mode=0o700, exist_ok=True)
        if _is_own_folder(folder):
            return folder
    return Path(tempfile.mkdtemp(prefix=folder.name))  # somebody else has taken the name


def remove_abandoned(parent: str | None = None) -> None:
    """Remove this user's folders of `Scratch` whose processes have ended."""
    for folder in Path(parent or tempfile.gettempdir()).glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError):  # also that of a lock which is held
            if _is_own_folder(folder) and (folder / _OWNER).lstat().st_size:
                with (folder / _OWNER).open("r+b") as owner:
                    lock(owner.fileno())
                _remove(folder)


def _is_own_folder(path: Path) -> bool:
    status = path.lstat()
    is_own = not hasattr(os, "geteuid") or status.st_uid == os.geteuid()
    return is_own and stat.S_ISDIR(status.st_mode)


def _remove(folder: Path) -> None:
    """The owner's file goes last, so that a removal which fails or is cut short is made again."""
    root = extended_path(str(folder))
    with contextlib.suppress(OSError):
        for path in [os.path.join(root, name) for name in os.listdir(root) if name != _OWNER]:
            with contextlib.suppress(OSError):
                _remove_entry(path)
        if os.listdir(root) in ([], [_OWNER]):
            shutil.rmtree(root)


def _remove_entry(path: str) -> None:
    if os.path.islink(path) or not os.path.isdir(path):
        os.unlink(path)
        return
    shutil.rmtree(path, ignore_errors=True)
    # Scripts copy folders with their rights. Windows removes no read-only file either.
    for parent, folders, files in os.walk(path):
        for inner in (os.path.join(parent, name) for name in (*folders, *files)):
            if not os.path.islink(inner):
                os.chmod(inner, stat.S_IRWXU)
    shutil.rmtree(path, ignore_errors=True)

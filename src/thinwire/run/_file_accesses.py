"""What a script does to its own files: the accesses of `_base/file_accesses.py` by their real
paths, and without the caches that programs share."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from thinwire._base.file_accesses import Access, Kind, Listener, watch_files

_LISTED = 4


def watch_own_files(listener: Listener) -> Callable[[], None]:
    """As `watch_files`, but a listing isn't told, and a database is several files to extend."""

    def tell(access: Access) -> None:
        found = []
        with contextlib.suppress(OSError, ValueError):  # the call will say so
            found = [x for x in _real(access) if x.kind is Kind.READ or not _is_shared(x.path)]
        for real in found:
            listener(real)

    return watch_files(tell)


def place_in(folder: Path, path: Path) -> Path:
    """The relative name under which a file is kept elsewhere, given the script's working folder."""
    if path.is_relative_to(folder):
        return path.relative_to(folder)
    return Path("outside", *path.parts[1:])


def listed(paths: Sequence[Path], folder: Path) -> str:
    """The first few of these paths for a message, as seen from the working folder."""
    names = [str(x.relative_to(folder) if x.is_relative_to(folder) else x) for x in paths[:_LISTED]]
    return ", ".join(names) + (f" and {len(paths) - _LISTED:,} more" if paths[_LISTED:] else "")


def _real(access: Access) -> Iterator[Access]:
    kind, path, source, _ = access
    if kind is Kind.READ:
        # Imports read thousands of files, so their links are left to the listener.
        yield Access(kind, os.path.abspath(path))
    elif kind is Kind.DATABASE:
        for ending in ("", "-wal", "-shm", "-journal"):
            yield Access(Kind.EXTEND, _resolved(path) + ending)
    elif kind in (Kind.WRITE, Kind.EXTEND, Kind.MAY_WRITE):
        yield access._replace(path=os.path.realpath(path))
    elif kind is Kind.MOVE:
        yield access._replace(path=_resolved(path), source=_resolved(source))
    elif kind is not Kind.LIST:
        yield access._replace(path=_resolved(path))


def _resolved(path: str) -> str:
    """A link itself stays, since it is what is made, moved or removed."""
    folder, name = os.path.split(os.path.abspath(path))
    return os.path.join(os.path.realpath(folder), name)


def _is_shared(path: str) -> bool:
    """Whether it lies in a folder that libraries keep for all their users, such as ~/.cache."""
    parts = Path(path).parts
    if "__pycache__" in parts or "site-packages" in parts or parts[1:2] in (("dev",), ("proc",)):
        return True
    names = (name for name in os.environ if "CACHE" in name or name.endswith("_HOME"))
    folders = [os.environ[name] for name in names if os.path.isabs(os.environ[name])]
    home = os.path.join(os.path.realpath(os.path.expanduser("~")), "")
    if path.startswith(home):
        top = path.removeprefix(home).partition(os.sep)[0]
        folders += [home + top] if top.startswith(".") or top in ("AppData", "Library") else []
    holders = [os.path.realpath(x) for x in folders if Path(path).is_relative_to(x)]
    # A variable such as PROJECT_HOME may name the script's own folder.
    return any(not Path.cwd().is_relative_to(folder) for folder in holders)

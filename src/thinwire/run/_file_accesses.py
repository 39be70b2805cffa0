"""Tells a listener of each file that this process is about to read, write, move or remove.

Python's audit events show what Python code does, in any thread and in forked children. A few
writers in native code are wrapped, and for another program only its command line is known. An audit
hook can't be removed and costs a little in each step, so it is for first steps and simulations.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import operator
import os
import re
import shlex
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from thinwire._base.importing import when_imported
from thinwire._base.patching import patch


class Kind(enum.Enum):
    """What is about to happen at a path."""

    READ = enum.auto()
    WRITE = enum.auto()
    """It is made, or gets new content."""
    EXTEND = enum.auto()
    """It is made if it is missing, and otherwise loses nothing: a log, a database or a folder."""
    MAY_WRITE = enum.auto()
    """It is opened for both reading and writing."""
    COMMAND = enum.auto()
    """Another program gets its name, and may do anything with it."""
    REMOVE = enum.auto()
    MOVE = enum.auto()
    """It gets the content of `Access.source`, which disappears."""


class Access(NamedTuple):
    """One such event.

    Attributes:
        kind: What is about to happen.
        path: Absolute, with the links in its folders resolved.
        source: For a move, the path that is moved; for a command, its whole line.
        is_exclusive: Whether the system call fails if the path exists.
    """

    kind: Kind
    path: str
    source: str = ""
    is_exclusive: bool = False


NATIVE_WRITERS = {
    "torch.serialization._open_zipfile_writer": 0,
    "safetensors.torch.serialize_file": 1,
    "safetensors.numpy.serialize_file": 1,
    "cv2.imwrite": 0,
}
"""The functions whose files Python doesn't see, each with the position of its path. The first
three lie below `torch.save` and `save_file`. They also see other threads, and thinwire."""

_EVENTS = frozenset({
    "open", "os.mkdir", "os.rename", "os.remove", "os.symlink", "os.link", "shutil.rmtree",
    "sqlite3.connect", "os.system", "subprocess.Popen",
})  # fmt: skip

_LISTED = 4

_MOST_WORDS = 200
"""Words of a command line that are taken for paths. A compiler's may have thousands."""


def watch_files(listener: Callable[[Access], None]) -> Callable[[], None]:
    """Call the listener before each access, except in caches that programs share.

    The listener's own accesses aren't told. An error that it raises fails the access.

    Returns:
        How to stop.
    """
    inside = threading.local()
    undo = contextlib.ExitStack()
    is_on = True

    def tell(accesses: Iterator[Access]) -> None:
        if getattr(inside, "is_set", False) or not is_on:
            return
        inside.is_set = True
        try:
            found = []
            with contextlib.suppress(OSError, TypeError, ValueError):  # the call will say so
                found = [x for x in accesses if x.kind is Kind.READ or not _is_shared(x.path)]
            for access in found:
                listener(access)
        finally:
            inside.is_set = False

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _EVENTS:
            tell(_accesses(event, arguments))

    def write(position: int, plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        for path in args[position : position + 1]:
            tell(_accesses("open", (path, "w", os.O_WRONLY | os.O_TRUNC)))
        return plain(*args, **kwargs)

    def wrap(target: str, module: Any) -> None:
        if is_on:
            around = functools.partial(write, NATIVE_WRITERS[target])
            undo.callback(patch(target, around, on=module))

    def stop() -> None:
        nonlocal is_on
        is_on = False
        hook.__setstate__((operator.is_, (), None, None))  # a cheap function in C
        undo.close()

    for target in NATIVE_WRITERS:
        when_imported(target.rpartition(".")[0], functools.partial(wrap, target))
    hook: Any = functools.partial(on_event)
    sys.addaudithook(hook)
    return stop


def place_in(folder: Path, path: Path) -> Path:
    """The relative name under which a file is kept elsewhere, given the script's working folder."""
    if path.is_relative_to(folder):
        return path.relative_to(folder)
    return Path("outside", *path.parts[1:])


def listed(paths: Sequence[Path], folder: Path) -> str:
    """The first few of these paths for a message, as seen from the working folder."""
    names = [str(x.relative_to(folder) if x.is_relative_to(folder) else x) for x in paths[:_LISTED]]
    return ", ".join(names) + (f" and {len(paths) - _LISTED:,} more" if paths[_LISTED:] else "")


def _accesses(event: str, arguments: tuple[Any, ...]) -> Iterator[Access]:
    """Raises a TypeError for a descriptor or a buffer, which has no path."""
    match event, arguments:
        case "open", (path, _, flags):
            yield _opening(path, flags)
        # With a folder's descriptor the path is unknown. `shutil.rmtree` has an event of its own.
        case "os.mkdir", (path, _, -1):
            yield Access(Kind.EXTEND, _resolved(path), is_exclusive=True)
        case "os.symlink" | "os.link", (_, path, *_, -1):
            yield Access(Kind.EXTEND, _resolved(path), is_exclusive=True)
        case "os.rename", (source, path, -1, -1):
            yield Access(Kind.MOVE, _resolved(path), _resolved(source))
        case "os.remove" | "shutil.rmtree", (path, -1 | None):
            yield Access(Kind.REMOVE, _resolved(path))
        case "sqlite3.connect", (path,):
            for ending in ("", "-wal", "-shm", "-journal"):
                yield Access(Kind.EXTEND, _resolved(path) + ending)
        case "os.system", (command,):
            yield from _named_in([command], None)
        case "subprocess.Popen", (_, command, folder, _):
            yield from _named_in(command if isinstance(command, list) else [command], folder)


def _opening(path: Any, flags: int) -> Access:
    if not flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
        # Imports read thousands of files, so their links are left to the listener.
        return Access(Kind.READ, os.path.abspath(os.fsdecode(path)))
    if flags & os.O_TRUNC:
        kind = Kind.WRITE
    elif flags & (os.O_APPEND | os.O_EXCL):
        kind = Kind.EXTEND
    else:
        kind = Kind.MAY_WRITE
    return Access(kind, os.path.realpath(os.fsdecode(path)), is_exclusive=bool(flags & os.O_EXCL))


def _resolved(path: Any) -> str:
    """A link itself stays, since it is what is made, moved or removed."""
    folder, name = os.path.split(os.path.abspath(os.fsdecode(path)))
    return os.path.join(os.path.realpath(folder), name)


def _named_in(command: list[Any], folder: Any) -> Iterator[Access]:
    """Each word may be a path, also inside a shell's line, or after `--flag=` or `>`."""
    arguments = [os.fsdecode(argument) for argument in command]
    words = list(arguments)
    for argument in arguments:
        with contextlib.suppress(ValueError):  # an open quote
            words += shlex.split(argument)
    words += [part for word in words for part in re.split("[=>;&]", word)]
    line = " ".join(arguments)
    for word in list(dict.fromkeys(filter(None, words)))[:_MOST_WORDS]:
        path = os.path.join(os.fsdecode(folder or ""), os.path.expanduser(word))
        yield Access(Kind.COMMAND, _resolved(path), line)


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

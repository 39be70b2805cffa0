"""Tells listeners of each file that this process is about to read, write, move or remove.

Python's audit events show what Python code does, in any thread and in forked children. A few
writers in native code are wrapped, and for another program only its command line is known.

An audit hook can't be removed, and Python calls it for each `id` too. So all listeners share one,
which becomes a cheap function in C while nobody listens.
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
from typing import Any, NamedTuple

from thinwire._base.importing import when_imported
from thinwire._base.patching import Patch, patch


class Kind(enum.Enum):
    """What is about to happen at a path."""

    READ = enum.auto()
    LIST = enum.auto()
    """It is a folder, and is listed. Python's search for a module doesn't count."""
    WRITE = enum.auto()
    """It is made, or gets new content."""
    EXTEND = enum.auto()
    """It is made if it is missing, and otherwise loses nothing, as a log does."""
    MAY_WRITE = enum.auto()
    """It is opened for both reading and writing."""
    MAKE = enum.auto()
    """It becomes a folder or a link."""
    DATABASE = enum.auto()
    """SQLite opens it. The path may be a URI."""
    COMMAND = enum.auto()
    """Another program gets its name, and may do anything with it."""
    REMOVE = enum.auto()
    MOVE = enum.auto()
    """It gets the content of `Access.source`, which disappears."""


class Access(NamedTuple):
    """One such event.

    Attributes:
        kind: What is about to happen.
        path: As the caller has given it.
        source: For a move, the path that is moved; for a command, its whole line.
        flags: As of `os.open`. Whatever makes a path has O_CREAT.
    """

    kind: Kind
    path: str
    source: str = ""
    flags: int = 0


Listener = Callable[[Access], None]

NATIVE_WRITERS = {
    "torch.serialization._open_zipfile_writer": 0,
    "safetensors.torch.serialize_file": 1,
    "safetensors.numpy.serialize_file": 1,
    "cv2.imwrite": 0,
}
"""The functions whose files Python doesn't see, each with the position of its path. The first
three lie below `torch.save` and `save_file`. They also see other threads, and thinwire."""

_EVENTS = frozenset({
    "open", "import", "ctypes.dlopen", "os.listdir", "os.scandir", "sqlite3.connect",
    "os.mkdir", "os.symlink", "os.link", "os.rename", "os.truncate",
    "os.remove", "os.rmdir", "shutil.rmtree",
    "os.system", "subprocess.Popen", "os.posix_spawn", "os.spawn",
})  # fmt: skip

_MOST_WORDS = 200
"""Words of a command line that are taken for paths. A compiler's may have thousands."""

_listeners: list[Listener] = []
_of_python: list[Listener] = []  # those that also hear of the audit events
_patches: dict[str, Patch] = {}
_inside = threading.local()


def watch_files(listener: Listener, *, is_native_only: bool = False) -> Callable[[], None]:
    """Call the listener before each access. An error that it raises fails the access.

    No listener is told of a listener's own accesses.

    Args:
        listener: Any thread may call it.
        is_native_only: Whether to tell only of the `NATIVE_WRITERS`, which needs no audit hook.

    Returns:
        How to stop.
    """
    is_on = True

    def stop() -> None:
        nonlocal is_on
        if not is_on:
            return
        is_on = False
        _listeners.remove(listener)
        if not is_native_only:
            _of_python.remove(listener)
            _switch_hook()
        while _patches and not _listeners:
            _patches.popitem()[1]()

    _listeners.append(listener)
    for target in NATIVE_WRITERS:
        if module := sys.modules.get(target.rpartition(".")[0]):
            _wrap(target, module)
        else:
            _wrap_at_import(target)
    if not is_native_only:
        _of_python.append(listener)
        _switch_hook()
    return stop


@functools.cache
def _hook() -> Any:
    hook = functools.partial(operator.is_)
    sys.addaudithook(hook)
    return hook


def _switch_hook() -> None:
    _hook().__setstate__((_on_event if _of_python else operator.is_, (), None, None))


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in _EVENTS:
        return
    if event != "os.listdir" or "importlib" not in _calling_file():
        _tell(_of_python, _accesses(event, arguments))


def _calling_file() -> str:
    caller = sys._getframe(1).f_back
    return caller.f_code.co_filename if caller else ""


@functools.cache
def _wrap_at_import(target: str) -> None:
    when_imported(target.rpartition(".")[0], functools.partial(_wrap, target))


def _wrap(target: str, module: Any) -> None:
    position = NATIVE_WRITERS[target]

    def write(plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        path = args[position] if position < len(args) else kwargs.get("filename")
        _tell(_listeners, _accesses("open", (path, "w", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)))
        return plain(*args, **kwargs)

    if _listeners and target not in _patches:
        _patches[target] = patch(target, write, on=module)


def _tell(listeners: list[Listener], accesses: Iterator[Access]) -> None:
    if getattr(_inside, "is_set", False):
        return
    _inside.is_set = True
    try:
        found = []
        with contextlib.suppress(OSError, TypeError, ValueError):  # the call will say so
            found = list(accesses)
        for access in found:
            for listener in list(listeners):
                listener(access)
    finally:
        _inside.is_set = False


def _accesses(event: str, arguments: tuple[Any, ...]) -> Iterator[Access]:
    """Raises a TypeError for a descriptor or a buffer, which has no path."""
    name = os.fsdecode
    match event, arguments:
        case "open", (path, _, flags):
            yield Access(_kind_of_opening(flags), name(path), "", flags)
        case ("import", (_, path, *_)) | ("ctypes.dlopen", (path,)) if path is not None:
            yield Access(Kind.READ, name(path))
        case "os.listdir" | "os.scandir", (path,):
            yield Access(Kind.LIST, name(path))
        case "sqlite3.connect", (path,):
            yield Access(Kind.DATABASE, name(path))
        # With a folder's descriptor the path is unknown. `shutil.rmtree` has an event of its own.
        case ("os.mkdir", (path, _, -1)) | ("os.symlink" | "os.link", (_, path, *_, -1)):
            yield Access(Kind.MAKE, name(path), "", os.O_CREAT | os.O_EXCL)
        case "os.rename", (source, path, -1, -1):
            yield Access(Kind.MOVE, name(path), name(source), os.O_CREAT)
        case "os.truncate", (path, _):
            yield Access(Kind.WRITE, name(path))
        case "os.remove" | "shutil.rmtree", (path, -1 | None):
            yield Access(Kind.REMOVE, name(path))
        # `os.removedirs` goes upwards until it fails at a full folder.
        case "os.rmdir", (path, -1) if not os.listdir(path):
            yield Access(Kind.REMOVE, name(path))
        case "os.system", (command,):
            yield from named_in([command], None)
        case "subprocess.Popen", (_, command, folder, _):
            yield from named_in(command if isinstance(command, list) else [command], folder)
        case "os.posix_spawn" | "os.spawn", (*_, command, _):
            yield from named_in(command, None)


def _kind_of_opening(flags: int) -> Kind:
    if not flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
        return Kind.READ
    if flags & os.O_TRUNC:
        return Kind.WRITE
    return Kind.EXTEND if flags & (os.O_APPEND | os.O_EXCL) else Kind.MAY_WRITE


def named_in(command: Sequence[Any], folder: Any) -> Iterator[Access]:
    """Each word may be a path, also inside a shell's line or in code, or after `--flag=`."""
    arguments = [os.fsdecode(argument) for argument in command]
    words = list(arguments)
    for argument in arguments:
        with contextlib.suppress(ValueError):  # an open quote
            words += shlex.split(argument)
    words += [part for word in words for part in re.split(r"""[=<>;&|'"(),]""", word)]
    line = " ".join(arguments)
    for word in list(dict.fromkeys(filter(None, words)))[:_MOST_WORDS]:
        path = os.path.join(os.fsdecode(folder or ""), os.path.expanduser(word))
        yield Access(Kind.COMMAND, path, line)

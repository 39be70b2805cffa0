"""Notices what a pass writes: files, the terminal, and trackers such as TensorBoard.

A joiner may not choose what the first host writes. So a pass that has written to a file or a
tracker on a joiner doesn't count, and the first host computes it. Nothing here needs torch.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import os
import sys
import traceback
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from thinwire._base import log
from thinwire._base.file_accesses import Access, Kind, watch_files
from thinwire._base.patches import TRACKERS
from thinwire._base.patching import patch, this_thread

Note = Callable[[str], None]
"""Gets the name of a file or a tracker that is written to."""

_HOUSEKEEPING = (
    *("thinwire", "torch", "triton", "numba", "filelock"),
    *("tensorboard", "tensorboardX", "wandb", "mlflow"),  # whose threads write at any time
)
_OF_STANDARD_LIBRARY = ("importlib", "tempfile", "warnings", "_py_warnings")
"""What these packages write is a compiler's cache, a warning or the like, and no result."""

_WRAPPERS = (
    __name__,
    "thinwire._base.file_accesses",
    "thinwire._base.patching",
    "thinwire.hosts._share.overlay",
    "thinwire.share._pool.writes",
    "torch.serialization",
    "safetensors.torch",
    "safetensors.numpy",
)
"""The modules that write for their caller."""


@contextlib.contextmanager
def noting_files(note: Note, *, is_native_only: bool = False) -> Iterator[None]:
    """Note each result that this thread is about to open for writing. See `watch_files`."""
    thread = this_thread()

    def on_access(access: Access) -> None:
        is_written = access.kind in (Kind.WRITE, Kind.EXTEND, Kind.MAY_WRITE)
        if is_written and this_thread() == thread and access.path != os.devnull and is_result():
            note(access.path)

    stop = watch_files(on_access, is_native_only=is_native_only)
    try:
        yield
    finally:
        stop()


@contextlib.contextmanager
def noting_trackers(note: Note) -> Iterator[None]:
    """Note each entry for one of the `TRACKERS` that have been imported."""

    def track(tracker: str, plain: Callable[..., Any], /, *args: Any, **more: Any) -> Any:
        note(tracker)
        return plain(*args, **more)

    with contextlib.ExitStack() as patches:
        for owner, (tracker, functions) in TRACKERS.items():
            module, _, inner = owner.partition(":")
            found = sys.modules.get(module)
            with contextlib.suppress(AttributeError):  # as in a script that has started no run
                found = operator.attrgetter(inner)(found) if inner else found
                for function in functions.split() if found is not None else ():
                    target = f"{owner.replace(':', '.')}.{function}"
                    around = functools.partial(track, tracker)
                    patches.enter_context(patch(target, around, on=found))
        yield


def is_result() -> bool:
    """Whether the present write is the script's or the model's, by the code that has made it."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if package in _OF_STANDARD_LIBRARY:
            return False
        if not (module in _WRAPPERS or package in sys.stdlib_module_names):
            return package not in _HOUSEKEEPING
    return False


@dataclass
class Writes:
    """What one request has written.

    Attributes:
        name: That of the first file or tracker. Empty if there was none.
    """

    name: str = ""
    has_printed: bool = False


class Written:
    """Where a joiner's passes write.

    `watch_script` comes before the script, which may open its logs at any time, and `watch_passes`
    once the script has built all that it ever will. Each request then runs inside `noting`.
    """

    def __init__(self) -> None:
        self._files: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._positions: dict[Any, int] = {}
        self._writes: Writes | None = None  # while a request runs
        self._patches = contextlib.ExitStack()

    def watch_script(self) -> None:
        """Note the files that this thread opens for writing from now on.

        An audit event doesn't give the open file, whose position shows the later writes. And its
        hook would slow down every pass.
        """
        thread = this_thread()

        def opened(plain: Callable[..., Any], path: Any, mode: Any = "r", *rest: Any, **more: Any):
            file = plain(path, mode, *rest, **more)
            if this_thread() != thread or set(str(mode)).isdisjoint("wax+"):
                return file
            name = os.fsdecode(path) if isinstance(path, str | bytes | os.PathLike) else os.devnull
            if name != os.devnull and is_result():
                self._files[file] = name
                self._note(name)
            return file

        self._patches.enter_context(patch("builtins.open", opened))
        self._patches.enter_context(patch("io.open", opened))

    def watch_passes(self) -> None:
        """Watch the terminal, and the libraries that the script has imported."""
        self._patches.enter_context(noting_files(self._note, is_native_only=True))
        for stream in ("stdout", "stderr"):
            with log.tolerating(f"watching {stream}"):  # the script may have put anything there
                printed = patch(f"sys.{stream}.write", self._print, on=getattr(sys, stream))
                self._patches.enter_context(printed)
        self._patches.enter_context(noting_trackers(self._note))

    def close(self) -> None:
        """Leave all libraries as they were."""
        self._patches.close()

    @contextlib.contextmanager
    def noting(self) -> Iterator[Writes]:
        """Gives a record, which is complete once the block has ended."""
        writes = self._writes = Writes()
        self._positions = self._read_positions()
        try:
            yield writes
        finally:
            self._note_moved_files()
            self._writes = None

    @contextlib.contextmanager
    def ignoring(self) -> Iterator[None]:
        """Around thinwire's own lines, which a script may copy from the terminal into its log."""
        self._note_moved_files()
        writes = self._writes
        self._writes = None
        try:
            yield
        finally:
            self._writes = writes
            self._positions = self._read_positions()

    def _note(self, name: str) -> None:
        if self._writes is not None and not self._writes.name:
            # The joiner's folder is a copy of the first host's, and an overlay's lies deeper.
            self._writes.name = name.rpartition(os.path.join(os.getcwd(), ""))[2]

    def _print(self, plain: Callable[..., Any], *args: Any) -> Any:
        if self._writes is not None and is_result():
            self._writes.has_printed = True
        return plain(*args)

    def _read_positions(self) -> dict[Any, int]:
        """A CSV writer holds its file's `write`, so only the position shows all writes."""
        positions = {}
        for file in list(self._files):
            with contextlib.suppress(OSError, ValueError):  # it is closed, or is a pipe
                positions[file] = file.tell()
        return positions

    def _note_moved_files(self) -> None:
        for file, position in self._read_positions().items():
            if position != self._positions.get(file, position):
                self._note(self._files[file])

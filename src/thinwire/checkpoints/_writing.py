"""A checkpoint on its way to the disk, beside the training."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from thinwire.checkpoints._files import partial, sync_folder, write_file

_NICENESS = 10
"""Of the thread: training goes first."""


class Writing(threading.Thread):
    """Writes one rank's files. It is no daemon: a program that ends waits for it.

    First it announces them, and it begins only when all ranks have: so a file that is missing and
    not announced was there once.

    Args:
        folder: of the checkpoint.
        parts: what is to be written, by the name of the file.
        ended: called in the thread with what went wrong, or None.
    """

    def __init__(
        self,
        folder: Path,
        parts: Mapping[str, Mapping[str, Any]],
        ended: Callable[[Exception | None], None],
    ):
        super().__init__(name="thinwire-checkpoint")
        self._folder = folder
        self._parts = parts
        self._ended = ended
        self._announced = threading.Event()
        self._decided = threading.Event()
        self._wanted = False
        self._problem: Exception | None = None

    def announce(self, patience: float) -> str:
        """Start; what has gone wrong with the folder, if anything, within so many seconds."""
        self.start()
        if not self._announced.wait(patience):
            return f"{self._folder.parent} has not answered for {patience:g} s"
        return str(self._problem or "")

    def decide(self, wanted: bool) -> None:
        """Write, or take the announcement back."""
        self._wanted = wanted
        self._decided.set()

    def run(self) -> None:
        """What the thread does."""
        with contextlib.suppress(OSError, AttributeError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICENESS)
        parts, self._parts = self._parts, {}  # nobody else is to keep the copies
        files = [self._folder / name for name in parts]
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            for file in files:
                file.with_name(partial(file.name)).touch()
        except OSError as error:
            self._problem = error
        self._announced.set()
        self._decided.wait()
        if not self._wanted:
            self._take_back(files)
            return
        try:
            for file, value in zip(files, parts.values(), strict=True):
                write_file(file, value)
            sync_folder(self._folder.parent)
        except Exception as error:
            self._ended(error)
        else:
            self._ended(None)

    def _take_back(self, files: list[Path]) -> None:
        with contextlib.suppress(OSError):
            for file in files:
                file.with_name(partial(file.name)).unlink(missing_ok=True)
            self._folder.rmdir()  # by the last of those who share it


def wait_for_writers(folder: Path) -> None:
    """Block until no earlier run of this process writes to a folder of checkpoints."""
    for thread in threading.enumerate():
        if isinstance(thread, Writing) and thread._folder.parent == folder:
            thread.join()

"""The run folder of a script's real run, its report, and the closing line that names it."""

from __future__ import annotations

import contextlib
import io
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

from thinwire._base.folders import claim_folder
from thinwire._base.observing import Observer, explain, tell
from thinwire.errors import InputError
from thinwire.loop import rank
from thinwire.loop.launch import Ending


class RunReport:
    """Collects how the trainings of this process end. Only rank 0 writes.

    Args:
        out: the folder that the user has named; THINWIRE_RECORD also names it.

    Attributes:
        folder: the absolute path of the run folder, because a script may change its own.
        is_new: whether this process has made that folder.
        endings: those of this process, on the first rank of a host.
        trained: whether this process has trained to its end, recorded or not.
        last_warning: called at the end, for a warning that the closing line repeats.
    """

    def __init__(self, out: str | None):
        out = out or os.environ.get("THINWIRE_RECORD")
        self._is_root, self._pid = rank() == 0, os.getpid()
        self.is_new = self._is_root and not out
        self.folder = os.path.abspath(out or (_new_folder() if self._is_root else "runs"))
        self.endings: list[Ending] = []
        self.trained = False
        self.last_warning: Callable[[], str] = str

    def close(self) -> None:
        """Write the report, also of a training that has failed, and print the closing line."""
        if os.getpid() != self._pid:
            return
        if (warning := self.last_warning()) and self.endings:
            last = self.endings[-1]
            self.endings[-1] = last._replace(outcome=f"{last.outcome} {warning}")
        for ending in self.endings:
            if ending.details:
                explain(ending.details)
            if not self._is_root:
                where = f"on {ending.host}, in {ending.folder}"
                tell(f"{ending.outcome} The report is {where}")
            else:
                page = _render(ending.folder)
                tell(ending.outcome + (f" Report: {page}" if page else ""))
        if self._is_root and not self.endings and Path(self.folder, "record.jsonl").exists():
            _render(self.folder)
        elif self._is_root and self.trained and not self.endings:
            tell(
                "the training has ended. It ran without a method, so thinwire has no report of it, "
                "and can't say whether the other hosts helped"
            )
        if self.is_new:
            with contextlib.suppress(OSError):  # only what nothing was written to
                os.rmdir(self.folder)
                os.rmdir(os.path.dirname(self.folder))


def _new_folder() -> Path:
    try:
        return claim_folder(None, "run")
    except InputError:  # a script may run in a folder that it can't write to
        return Path(tempfile.mkdtemp(prefix="thinwire-run-"))


def _render(folder: str) -> Path | None:
    from rich.console import Console

    from thinwire.report import render

    rendered = Observer("the report")(render, folder, console=Console(file=io.StringIO()))
    if rendered is None:
        return None
    page = rendered.files[0]
    return page.relative_to(Path.cwd()) if page.is_relative_to(Path.cwd()) else page

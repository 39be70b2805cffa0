"""A rank's error, left in a file for the launcher of `run --hosts`, which tells it to all hosts."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

from thinwire._base import log
from thinwire._base.files import write_whole
from thinwire._base.observing import one_line
from thinwire.errors import ThinwireError

ERROR_FILE = "THINWIRE_ERROR_FILE"

STARTED_FILE = "THINWIRE_STARTED_FILE"
"""Names a file that a rank makes once it trains. From then on, the first host's launcher doesn't
end its ranks for a lost joiner."""

LOST_FILE = "THINWIRE_LOST_FILE"
"""Names a file in which that launcher says what has happened to a joiner."""

LOG_FILE = "THINWIRE_LOG_FILE"
"""Names that launcher's log."""

_HEAD_START = 0.5
"""Seconds that a rank waits first. If its error only follows from another rank's end, the
launchers learn of that cause meanwhile."""


def attach_log() -> None:
    """Write to the launcher's log, if this rank has such a launcher."""
    if name := os.environ.get(LOG_FILE):
        log.attach(name, f"rank {os.environ.get('RANK')}")
        log.hide_answers()


def tell_launcher(error: BaseException) -> None:
    """Leave the error where the launcher looks. Call it before the other ranks are told. Blocks."""
    if not isinstance(error, Exception) or not (file := os.environ.pop(ERROR_FILE, "")):
        return
    log.failed("the script", error)
    time.sleep(_HEAD_START)
    own = isinstance(error, ThinwireError)
    text = f"{error.exit_code} {error}" if own else f"1 {one_line(error)}"
    with contextlib.suppress(OSError):
        write_whole(Path(file), text[:2000].encode(errors="replace"))


def read_failure(file: Path) -> tuple[str, int] | None:
    """The message and the exit code that a rank has left; None if it has left none."""
    with contextlib.suppress(OSError, ValueError):
        code, _, message = file.read_text("utf-8").partition(" ")
        return message, int(code)
    return None

"""How a rank asks the launcher of `run --hosts` to start all ranks again, with equal batches."""

from __future__ import annotations

import contextlib
import os
import time
import traceback
from pathlib import Path
from typing import NoReturn

import msgspec

from thinwire._base import log
from thinwire._base.log.quoting import traceback_of
from thinwire._base.observing import one_line
from thinwire.errors import PeerDiedError, ThinwireError, WorkerFailedError
from thinwire.run._unedited._mailbox import TURN, Mailbox

_HEAD_START = 2.0
"""Seconds for which a rank holds back an error that only follows from another rank's."""


class _NoRestartError(ThinwireError):
    """A host is gone, so the run ends as it would after the trial."""


class _Record(msgspec.Struct):
    """The run's record before this attempt: its path, its bytes, and whether its folder is new."""

    path: str
    size: int
    is_new: bool


class Restart:
    """A rank's side. See `Restarting` in `loop/launch.py`.

    Args:
        mailbox: leads to the launcher.
        folder: the run folder, on the rank that writes it; otherwise None.
        is_new: whether the run has made that folder.
    """

    def __init__(self, mailbox: Mailbox, folder: str | None, is_new: bool):
        self._mailbox = mailbox
        if folder is not None and not mailbox.record.exists():  # or a parent has noted it
            path = Path(folder, "record.jsonl")
            record = _Record(str(path), path.stat().st_size if path.exists() else 0, is_new)
            mailbox.record.write(msgspec.json.encode(record).decode())

    def allow(self) -> None:
        """See `Restarting`."""
        self._mailbox.trial.write()

    def forbid(self) -> None:
        """See `Restarting`."""
        self._mailbox.trial.remove()

    def request(self, reason: str) -> NoReturn:
        """See `Restarting`. The connections stay open, so that no other rank fails and prints."""
        self._mailbox.request_restart(reason)
        # The launcher kills this process, unless it has lost a host and can't start again.
        while not self._mailbox.alone.exists():
            time.sleep(TURN)
        raise _NoRestartError(self._mailbox.alone.read())

    def request_after(self, error: Exception) -> None:
        """The script has failed in the trial. Only the log gets its traceback. This returns only if
        there is no restart."""
        log.note(f"the trial of unequal batches has failed:\n{traceback_of(error)}")
        if isinstance(error, PeerDiedError | WorkerFailedError) or "gloo" in str(error):
            time.sleep(_HEAD_START)
        frames = traceback.extract_tb(error.__traceback__)
        package = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
        libraries = ("site-packages", "dist-packages", package)
        own = [x for x in frames if not any(name in x.filename for name in libraries)] or frames
        place = f"{os.path.basename(own[-1].filename)}:{own[-1].lineno}"
        with contextlib.suppress(_NoRestartError):
            self.request(f"{one_line(error)}, at {place}")


def discard_record(mailbox: Mailbox) -> None:
    """Take what the failed attempt has recorded out of the run folder. Its ranks have ended."""
    with contextlib.suppress(OSError, msgspec.DecodeError):
        record = msgspec.json.decode(mailbox.record.read(), type=_Record)
        if record.size:
            os.truncate(record.path, record.size)
            return
        os.unlink(record.path)
    remove_empty_folder(mailbox)


def remove_empty_folder(mailbox: Mailbox) -> None:
    """Remove a new run folder that nothing was written to, as a killed rank can't do itself."""
    with contextlib.suppress(OSError, msgspec.DecodeError):
        record = msgspec.json.decode(mailbox.record.read(), type=_Record)
        if record.is_new:
            os.rmdir(os.path.dirname(record.path))

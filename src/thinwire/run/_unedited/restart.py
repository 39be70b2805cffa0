"""How a rank asks the launcher of `run --hosts` to start all ranks again, with equal batches."""

from __future__ import annotations

import contextlib
import os
import time
import traceback
from pathlib import Path
from typing import NoReturn

from thinwire._base import log
from thinwire._base.log.quoting import traceback_of
from thinwire._base.observing import one_line
from thinwire.errors import PeerDiedError, ThinwireError, WorkerFailedError
from thinwire.run._unedited._created import note_creations
from thinwire.run._unedited._mailbox import MAX_ERROR, TURN, Failure, Mailbox

_WATCHED_UPDATES = 500
"""Optimizer steps after which no trial begins any more, with room for several optimizers."""

_HEAD_START = 2.0
"""Seconds for which a rank holds back an error that only follows from another rank's."""


class _NoRestartError(ThinwireError):
    """A host is gone, so the run ends as it would after the trial."""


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
            size = path.stat().st_size if path.exists() else 0
            mailbox.record.write([str(path), size, is_new])
        self._stop_noting = note_creations(mailbox)
        self._num_updates = 0

    def on_update(self, *_: object) -> None:
        """An optimizer takes a step. The later ones needn't pay for the watching of files."""
        self._num_updates += 1
        if self._num_updates == _WATCHED_UPDATES:
            self._stop_noting()

    def allow(self) -> None:
        """See `Restarting`."""
        self._mailbox.trial.write()

    def forbid(self) -> None:
        """See `Restarting`."""
        self._mailbox.trial.remove()

    def request(self, reason: str) -> NoReturn:
        """See `Restarting`. The connections stay open, so that no other rank fails and prints."""
        self.allow()  # another rank of this host may have ended the trial a moment ago
        self._mailbox.error(self._mailbox.rank).write(Failure(reason[:MAX_ERROR]))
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


def clean_run_folder(mailbox: Mailbox, discard: bool) -> None:
    """Remove a new run folder that nothing was written to, as a killed rank can't do itself.

    With `discard`, first take out what this attempt has recorded. Its ranks have ended.
    """
    if (fields := mailbox.record.read()) is None:
        return
    path, size, is_new = fields  # of the record before this attempt
    with contextlib.suppress(OSError):
        if discard and size:
            os.truncate(path, size)
        elif discard:
            os.unlink(path)
    with contextlib.suppress(OSError):
        if is_new:
            os.rmdir(os.path.dirname(path))

"""How a rank asks the launcher of `run --hosts` to start all ranks again, and how long it may.

`_fallback.py` has the levels. Each is used at most once, and only while no work would be lost.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
import traceback
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

from thinwire._base import log
from thinwire._base.log.quoting import traceback_of
from thinwire._base.observing import one_line
from thinwire._base.own_code import is_installed, is_programs, is_scripts_own
from thinwire.errors import PeerDiedError, ThinwireError, WorkerFailedError
from thinwire.run._unedited._mailbox import MAX_ERROR, TURN, Failure, Mailbox
from thinwire.run._unedited.restarts._created import discard_originals, note_creations
from thinwire.run._unedited.restarts._fallback import Fallback, Level

_FIRST_UPDATES = 10
_FIRST_SECONDS = 60.0
"""A training has nothing to lose until it is past both of these, unless it has saved."""

_TRIAL_UPDATES = 100
"""Optimizer steps after which no trial begins any more, with room for several optimizers."""

WARM_UP_STEPS = 32
"""Steps that may come before the capture of a CUDA graph, however long they take. DDP needs 11."""

_WATCHED_UPDATES = 500
"""Optimizer steps after which nothing starts again, so that the steps needn't pay for watching."""

_HEAD_START = 2.0
"""Seconds for which a rank holds back an error that only follows from another rank's."""

HAS_WORK = "thinwire/has-work"
"""Exists in the store once any rank has work to lose. Mostly only rank 0 saves."""


class _NoRestartError(ThinwireError):
    """A host is gone, so the run ends as it would after the trial."""


def request_restart(mailbox: Mailbox, fallback: Fallback) -> NoReturn:
    """Ask, and wait until the launcher kills this process. The connections stay open, so that no
    other rank fails and prints.

    Raises:
        ThinwireError: The launcher has lost a host, and can't start again.
    """
    mailbox.restart.write([fallback.level.value, fallback.worker])
    mailbox.error(mailbox.rank).write(Failure(fallback.reason[:MAX_ERROR]))
    while not mailbox.alone.exists():
        time.sleep(TURN)
    raise _NoRestartError(mailbox.alone.read())


class Restart:
    """A rank's side. It is also the `Restarting` of `loop/launch.py`.

    Args:
        mailbox: leads to the launcher.
        folder: the run folder, on the rank that writes it; otherwise None.
        is_new: whether the run has made that folder.

    Attributes:
        store: the launcher's, by which the ranks learn of each other's work; None for one rank.
        follows_training: whether another process of this rank has trained before.
    """

    def __init__(self, mailbox: Mailbox, folder: str | None, is_new: bool):
        self._mailbox = mailbox
        if folder is not None and not mailbox.record.exists():  # or a parent has noted it
            path = Path(folder, "record.jsonl")
            size = path.stat().st_size if path.exists() else 0
            mailbox.record.write([str(path), size, is_new])
        self.store: Any = None
        self.follows_training = False
        self.watching = contextlib.ExitStack()
        self.watching.callback(note_creations(mailbox))
        self._num_updates = 0
        self._first_optimizer = 0
        self._num_steps = 0  # of that one
        self._num_trained = 0
        self._began: float | None = None
        self._handled: BaseException | None = None
        self._has_work = False

    def on_start(self) -> None:
        """A method has begun."""
        if self._began is None:
            self._began = time.monotonic()
            self._handled = sys.exception()  # as in `except FileNotFoundError: train()`

    def on_update(self, optimizer: Any, *_: object) -> None:
        """An optimizer takes a step."""
        self.on_start()
        self._num_updates += 1
        if self._num_updates == 1:
            self._first_optimizer = id(optimizer)
            groups = optimizer.param_groups
            params = (param for group in groups for param in group["params"])
            self._num_trained = sum(param.numel() for param in params if param.requires_grad)
        self._num_steps += id(optimizer) == self._first_optimizer
        if self._num_updates >= _WATCHED_UPDATES or self._is_late:
            self.note_work()
        if self._num_updates >= _WATCHED_UPDATES or (
            self._has_work
            and self._num_updates >= _TRIAL_UPDATES
            and not self._mailbox.trial.exists()
        ):
            self.watching.close()

    def on_write(self, num_values: int) -> None:
        """The script is about to write so many values to a file."""
        # `if step % every == 0` saves after the first step, and such a file holds no work. A GAN's
        # step may have two updates. Half of the values are enough, since tied ones may be left out.
        if self._num_steps > 2 and 2 * num_values >= self._num_trained:
            self.note_work()

    def note_work(self) -> None:
        """From now on a restart would repeat more than first steps."""
        if not self._has_work and self.store is not None:
            with contextlib.suppress(RuntimeError):  # the first host is lost, so nothing restarts
                self.store.set(HAS_WORK, "")
        self._has_work = True

    @property
    def _is_late(self) -> bool:
        if self._began is None or 0 < self._num_updates <= _FIRST_UPDATES:
            return False
        return time.monotonic() - self._began > _FIRST_SECONDS

    @property
    def has_work(self) -> bool:
        """As `loses_work`, of this rank alone."""
        return self._has_work or self._is_late

    def loses_work(self) -> bool:
        """Whether any rank has saved its weights, or has trained for more than a moment. Blocks."""
        if self.has_work:
            return True
        try:
            return self.store is not None and self.store.check([HAS_WORK])
        except RuntimeError:  # the first host is lost
            return True

    @property
    def is_warming_up(self) -> bool:
        """Whether this process has taken no more steps than come before a capture."""
        return self._num_steps <= WARM_UP_STEPS and not self.follows_training

    def allow(self) -> None:
        """See `Restarting`."""
        self._mailbox.trial.write()

    def forbid(self) -> None:
        """See `Restarting`."""
        self._mailbox.trial.remove()

    def request(self, reason: str) -> NoReturn:
        """See `Restarting`."""
        request_restart(self._mailbox, Fallback(Level.EQUAL_BATCHES, reason))

    def request_after(self, error: BaseException, level: Level) -> None:
        """The script has failed. Only the log gets its traceback. This returns only if there is no
        restart."""
        log.note(f"the script has failed, and starts again:\n{traceback_of(error)}")
        if isinstance(error, PeerDiedError | WorkerFailedError) or "gloo" in str(error):
            time.sleep(_HEAD_START)
        with contextlib.suppress(_NoRestartError):
            request_restart(self._mailbox, Fallback(level, describe_cause(error, self._handled)))


def describe_cause(error: BaseException, handled: BaseException | None = None) -> str:
    """The first error of a chain, and its place in the program. A handler may have failed too.

    Args:
        error: The one that has ended the program.
        handled: One in whose handler the whole training has run, so that it is no cause.
    """
    chain = [error]
    while (earlier := _error_before(chain[0])) and earlier is not handled and earlier not in chain:
        chain.insert(0, earlier)
    # A traceback ends at its handler, so the first one may show only torch.
    for link in chain:
        frames = list(traceback.walk_tb(link.__traceback__))
        for belongs in (_is_editable, is_programs):
            if places := [(frame, line) for frame, line in frames if belongs(frame)]:
                frame, line = places[-1]
                file = os.path.basename(frame.f_code.co_filename)
                return f"{one_line(chain[0])}, at {file}:{line}"
    return one_line(chain[0])


def _is_editable(frame: FrameType) -> bool:
    """The main module of an installed program mostly has one call, whose line says nothing."""
    return is_scripts_own(frame) and not is_installed(frame.f_code.co_filename)


def _error_before(error: BaseException) -> Exception | None:
    earlier = error.__cause__ if error.__suppress_context__ else error.__context__
    if isinstance(error, BaseExceptionGroup):
        earlier = error.exceptions[0]
    # The end of an iterator is no failure, and the cause that a pool adds is only a text.
    if not isinstance(earlier, Exception) or isinstance(earlier, StopIteration):
        return None
    return earlier if earlier.__traceback__ else None


def clean_run_folder(mailbox: Mailbox, discard: bool) -> None:
    """Remove a new run folder that nothing was written to, as a killed rank can't do itself.

    With `discard`, first take out what this attempt has recorded. Its ranks have ended.
    """
    if not discard:
        discard_originals(mailbox)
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

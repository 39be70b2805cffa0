"""The ranks of one host: how many, and how they end."""

from __future__ import annotations

import codecs
import locale
import os
import re
import signal
import sys
import time
from collections.abc import Callable
from typing import Self

from thinwire._base import live_line, log
from thinwire._base.interrupts import handling
from thinwire._base.printing import printable, say
from thinwire._base.system.processes import ProcessTree
from thinwire._base.system.scratch import Scratch, remove_abandoned
from thinwire._base.system.signals import CAN_INTERRUPT, ENDINGS, describe_exit
from thinwire.errors import InputError
from thinwire.hosts._cards import card_names
from thinwire.hosts._channel import EndedError, StoppedError
from thinwire.hosts._files.folder import Folder
from thinwire.hosts._messages import MAX_PROCESSES, Ready
from thinwire.hosts._ranks.placement import Placement, ranks_of
from thinwire.run._unedited._disk import full_disk
from thinwire.run._unedited._mailbox import TIME_TO_SAVE, Failure, Mailbox
from thinwire.run._unedited.restarts._created import set_aside
from thinwire.run._unedited.restarts.restart import clean_run_folder
from thinwire.wire._address import host_id

RANK = (sys.executable, "-m", "thinwire", "run")

OF_RANKS = re.compile(r"failed: .*\b(ranks?|processes)\b", re.I | re.S)
"""The first host lacks no file, but its error may be that the ranks differ."""

_LONG_TRAINING = 300.0
"""Seconds after which a training has work to lose, even if no optimizer has shown that."""

_SAVING = 600.0
"""Seconds that rank 0 gets to save its weights, when its script can't or doesn't."""

_LAST_WORDS = 3.0
"""Seconds that a rank which has failed gets to print its error."""

_ANSWER = 2.0
"""Seconds in which a rank's thread notices a file, or a time limit."""


class TerminatedError(KeyboardInterrupt):
    """A signal other than Ctrl-C has asked for the end."""


def signal_behind(error: BaseException | None) -> signal.Signals | None:
    """The signal for the ranks if a user has stopped the run; None after any other error."""
    if isinstance(error, StoppedError):
        return signal.SIGINT if error.signal == signal.SIGINT.name else signal.SIGTERM
    if isinstance(error, KeyboardInterrupt):
        return signal.SIGTERM if isinstance(error, TerminatedError) else signal.SIGINT
    return None


def check_processes(asked: int | None) -> None:
    """Raise an InputError for more ranks than a host may have."""
    if asked and asked > MAX_PROCESSES:
        raise InputError(f"--processes {asked}: a machine starts at most {MAX_PROCESSES} ranks")


def readiness(asked: int | None) -> Ready:
    """This host's ranks: as many as were asked for, or else one for each card, or one."""
    cards = card_names()[:MAX_PROCESSES]
    processes = asked or len(cards) or 1
    devices = " and ".join(dict.fromkeys(cards[:processes])) or "CPU"
    return Ready(processes=processes, machine=host_id(), devices=devices)


def seed_in(variable: str) -> int | None:
    """The seed that the user has put into a variable of the environment."""
    text = os.environ.get(variable, "")
    return int(text) if text.isdecimal() else None


def reads_utf8() -> bool:
    """Whether `open` takes text for UTF-8 in this process."""
    return codecs.lookup(locale.getpreferredencoding(False)).name == "utf-8"


def memory_hint(code: int) -> str:
    """What to add to the description of an exit code, if it is that of SIGKILL."""
    return ", as happens when the memory runs out" if code == -9 else ""


def _is_scripts_own(code: int | None) -> bool:
    """Whether a script has chosen this exit code. Others tell of a signal or a crash."""
    return code is not None and 0 < code < 126


class Ranks:
    """Starts the ranks in a `with`, whose end leaves none of them and nothing that they started.

    Attributes:
        folder: Shows these ranks the other hosts' files, inside the `with`.
        mailbox: What these ranks and the launcher tell each other, inside the `with`.
        at_end: Called when the ranks have ended, while the mailbox can still be read.
    """

    def __init__(self, placement: Placement, folder: Folder):
        self._placement = placement
        self.folder = folder
        self._trees: list[ProcessTree] = []
        self._numbers = ranks_of(placement.start, placement.start.host)
        self._is_stopped = False
        self.at_end: Callable[[], None] = lambda: None

    def __enter__(self) -> Self:
        placement, start = self._placement, self._placement.start
        try:
            self._open_mailbox()
        except OSError as error:
            reason = full_disk([]) or error
            raise EndedError(
                f"{start.names[start.host]} can't write temporary files: {reason}. Make room, or "
                "name another folder in TMPDIR"
            ) from None
        command = [*RANK, *placement.command]
        try:
            for index, rank in enumerate(self._numbers):
                variables = placement.variables(index) | self.mailbox.variables(rank)
                if len(placement.start.names) > 1:  # the ranks of one host share a folder anyway
                    variables |= self._of_folder
                pauses = self._scratch.path / f"pauses-{rank}"
                self._trees.append(
                    ProcessTree(command, env=variables, pause_file=pauses, cwd=placement.folder)
                )
        except BaseException:
            self._kill()
            raise
        self.folder.first_runs = lambda: self.first_runs
        self.folder.pids = [tree.process.pid for tree in self._trees]
        return self

    def _open_mailbox(self) -> None:
        start = self._placement.start
        self._scratch = Scratch()
        self.mailbox = mailbox = Mailbox(
            str(self._scratch.path), None, log.path(), start.goes_on, start.fallbacks, True
        )
        self._errors = [mailbox.error(rank) for rank in self._numbers]
        try:
            for file in (mailbox.alone, mailbox.stop, mailbox.saved, mailbox.rescue, *self._errors):
                file.reserve()
            self._of_folder = self.folder.open(mailbox, self._numbers)
        except OSError:
            self._scratch.remove()
            raise
        self._unwatch_terminal = live_line.watch_terminal(mailbox.folder)

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        try:
            if signal_behind(error) is None:
                failed = [x for i, x in enumerate(self._trees) if self._errors[i].exists()]
                self._await(lambda: not (failed and failed[0].is_busy), _LAST_WORDS)
            self.stop(error)
            self._await(lambda: not self._are_busy, TIME_TO_SAVE + _ANSWER)
            self.at_end()
        finally:
            self._kill()

    def stop(self, error: BaseException | None) -> None:
        """Give the ranks the signal behind this error, or else SIGTERM, once. Blocks briefly."""
        if self._is_stopped or not self._are_busy:
            return
        self._is_stopped = True
        number = signal_behind(error)
        if number is not None:
            self.mailbox.stop.write(number.name)
        answers = [self.mailbox.ready(rank) for rank in self._numbers]
        if number is not None and self.mailbox.started.exists():
            say(f"stopping: the script has {TIME_TO_SAVE:g} s to save. Ctrl-C ends it at once")
            self._await(lambda: all(file.exists() for file in answers), _ANSWER)
        for tree, answer in zip(self._trees, answers, strict=True):
            # On Windows, a rank that has answered interrupts itself.
            if CAN_INTERRUPT or number != signal.SIGINT or not answer.exists():
                tree.pass_on(number or signal.SIGTERM)

    def _await(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait for so long at most, and also while rank 0 rescues its weights."""
        began = time.monotonic()
        # A closed terminal sends its signal twice, and so does `timeout`.
        with handling(dict.fromkeys(ENDINGS, signal.SIG_IGN)):
            while self._are_busy:
                waited = time.monotonic() - began
                is_saving = self.mailbox.saving.exists() and self._trees[0].is_busy
                if not (is_saving and waited < _SAVING) and (condition() or waited > seconds):
                    return
                time.sleep(0.02)

    @property
    def _are_busy(self) -> bool:
        return any(tree.is_busy for tree in self._trees)

    def _kill(self) -> None:
        for tree in self._trees:
            tree.kill()
        self.folder.close()
        self._unwatch_terminal()
        clean_run_folder(self.mailbox, discard=False)
        self._scratch.remove()
        remove_abandoned()  # the folders of ranks that were killed

    def end_for_restart(self) -> None:
        """Kill the ranks, and leave no record and no result of this attempt in the next one's way.
        At SIGTERM a script might save a checkpoint, from which the next attempt would resume."""
        for tree in self._trees:
            tree.kill()
        self.folder.close(discard=True)
        clean_run_folder(self.mailbox, discard=True)
        remove_abandoned()  # the killed ranks' own folders, which hold nothing of the script's
        for line in set_aside(self.mailbox, self._placement.folder):
            say(line)
            log.said(line)

    @property
    def done(self) -> bool:
        """Whether all have ended well."""
        return all(tree.process.poll() == 0 for tree in self._trees)

    @property
    def first_runs(self) -> bool:
        """Whether this host's first rank has neither ended nor failed."""
        return self._trees[0].process.poll() is None and not self._errors[0].exists()

    @property
    def first_was_killed(self) -> bool:
        """Whether this host's first rank has ended by a signal or a crash, with no time to save."""
        code = self._trees[0].process.poll()
        return bool(code) and not _is_scripts_own(code) and not self._errors[0].exists()

    @property
    def has_trained_long(self) -> bool:
        """Whether the training has begun minutes ago."""
        began = self.mailbox.started.time()
        return began is not None and time.time() - began > _LONG_TRAINING

    @property
    def names(self) -> list[str]:
        """Those of all hosts, the first host's first."""
        return self._placement.start.names

    @property
    def own_name(self) -> str:
        """This host's."""
        return self.names[self._placement.start.host]

    def host_of(self, rank: int) -> int:
        """The position in `names` of a rank's host."""
        start = self._placement.start
        return next(host for host in range(len(start.names)) if rank in ranks_of(start, host))

    @property
    def can_go_on(self) -> bool:
        """Whether the training could go on without a joiner. Only the first host knows."""
        return self.mailbox.go_on.exists() and self.first_runs

    def go_on_without(self, host: int, error: EndedError) -> None:
        """Have the ranks go on without those of a lost joiner."""
        start = self._placement.start
        ranks = list(ranks_of(start, host))
        self.mailbox.lost(host).write([start.names[host], ranks, str(error), error.needs_lost_rank])
        self.folder.drop(host)

    def finish_alone(self) -> bool:
        """Wait for this host's first rank, which saves if it can't go on. Whether it ended well."""
        while (code := self._trees[0].wait(0.1)) is None:
            if self._errors[0].exists():  # an error of the script's own may leave it hanging
                self._trees[0].wait(_SAVING)
                return False
        if code == 0:
            for tree in self._trees:
                tree.wait(_LAST_WORDS)
        return code == 0

    def rescue(self) -> None:
        """Have a joiner's first rank save its weights, since the first host's are lost. Blocks.

        They go to the folder in which `join` was started. The ranks' own folder follows the first
        host's, so the next `join` would set them aside there.
        """
        self.mailbox.rescue.write([os.getcwd(), self.names[0]])
        self._await(lambda: self.mailbox.saved.exists() or not self._trees[0].is_busy, TIME_TO_SAVE)

    def failure(self) -> Failure | None:
        """What has gone wrong among these ranks, as the run's error; None while nothing has."""
        failure = self._with_advice(self.first_failure())
        fallbacks = self._placement.start.fallbacks
        if failure is None or not (fallbacks and (text := fallbacks[-1].reminder())):
            return failure
        return failure._replace(message=f"{failure.message.rstrip('. ')}. {printable(text)}")

    def _with_advice(self, failure: Failure | None) -> Failure | None:
        """Add which files joiners lack."""
        if failure is not None and (advice := self.folder.advice_on(failure.message)):
            return failure._replace(message=f"{failure.message.rstrip('. ')}. {advice}")
        if failure is None or failure.needs_lost_rank or not (advice := self.mailbox.advice.read()):
            return failure
        if self._placement.start.host == 0 and not OF_RANKS.search(failure.message):
            return failure
        return failure._replace(message=f"{failure.message.rstrip('. ')}. {advice}")

    def first_failure(self) -> Failure | None:
        """Only what the rank says, without any advice."""
        start = self._placement.start
        for number, tree in zip(self._numbers, self._trees, strict=True):
            code = tree.process.poll()  # first, or a rank could report and end in between
            rank = f"rank {number} on {start.names[start.host]}"
            if fields := self.mailbox.error(number).read():
                failure = Failure(*fields)
                return failure._replace(message=f"{rank} failed: {failure.message}")
            if code:
                text = f"{rank} {describe_exit(code)}{memory_hint(code)}"
                disk = full_disk([self._placement.folder])
                return Failure(
                    f"{text}. {disk}" if disk else text, code if _is_scripts_own(code) else 1
                )
        return Failure(reason) if (reason := self.folder.failure()) else None

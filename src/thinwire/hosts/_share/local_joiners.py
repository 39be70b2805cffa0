"""The joiners on the further devices of `--devices`. A run without any doesn't load this module.

A local joiner is the process of `helper.py` without a launcher. It gets no files, but runs the
first host's command in the same folder, behind `overlay.py`.
"""

from __future__ import annotations

import contextlib
import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import IO

import msgspec

from thinwire._base import log
from thinwire._base.printing import say
from thinwire._base.system.signals import describe_exit
from thinwire._version import __version__
from thinwire.hosts._cards import Device
from thinwire.hosts._files.reads import Reads
from thinwire.hosts._meeting.lobby import Lobby
from thinwire.hosts._messages import Hello
from thinwire.hosts._ranks.ranks import memory_hint, reads_utf8
from thinwire.hosts._share.answers import Answers
from thinwire.hosts._share.disk import DiskAllowance
from thinwire.hosts._share.helper import CONNECTED, OUTCOME, RELEASED, Assignment, Outcome
from thinwire.hosts._share.helping import ONLY_RANK, OUTPUT, Restarts, Script
from thinwire.hosts._share.overlay import give_databases
from thinwire.share._memory import heap
from thinwire.share._memory.partner import Lender, describe_fallback

_PATIENCE = 60.0

_LAST_LINES = 12

_LOOK_EVERY = 0.1
"""Seconds between two looks at a joiner's process and at the disk."""


class LocalJoiners:
    """Make it before the script's first line. It notes the user's answers from then on.

    Args:
        devices: The joiners'.
        environment: This process's, before it has taken its own device.

    The other arguments are those of `LocalDevices`.
    """

    def __init__(
        self,
        devices: Sequence[Device],
        environment: Mapping[str, str],
        command: Sequence[str],
        coded: bool,
        reads: Reads,
        on_failure: Callable[[str], None],
    ):
        self._devices = devices
        self._environment = environment
        self._command = list(command)
        self._coded = coded
        self._reads = reads
        self._on_failure = on_failure
        self._folder = Path.cwd()
        self._answers = Answers()
        self._joiners: list[_LocalJoiner] = []

    def start(self, lobby: Lobby, training: int) -> None:
        """Start the joiners, unless they run. They only import until `release`."""
        if self._joiners:
            return
        here = lobby.from_here
        invitation = replace(lobby.invitation, addresses=(here.host,), port=here.port)
        lender = None if self._coded else Lender()
        for device in self._devices:
            ticket = secrets.token_hex(16)
            assignment = Assignment(
                invitation=str(invitation),
                hello=Hello(
                    version=__version__, name=device.name, ticket=ticket, training=training
                ),
                name=device.name,
                first=lobby.name,
                command=self._command,
                coded=self._coded,
                patience=_PATIENCE,
                imports_only=True,
                is_local=True,
            )
            variables = {"PYTHONUNBUFFERED": "1", **self._environment, **device.variables}
            variables["PYTHONUTF8"] = str(int(reads_utf8()))
            if "RANK" in variables:
                variables |= ONLY_RANK
                variables.pop("TORCHELASTIC_USE_AGENT_STORE", None)  # that is the first host's
            joiner = _LocalJoiner(
                assignment, variables, self._folder, lender, self._reads, self._on_failure
            )
            self._joiners.append(joiner)

    def release(self) -> None:
        """Let their scripts run."""
        answers = self._answers.stop()
        for joiner in self._joiners:
            joiner.release(answers)

    def stop(self) -> None:
        """End the joiners' processes. Blocks."""
        while self._joiners:
            self._joiners.pop().stop()
        heap.own = None

    def close(self) -> None:
        """As `stop`, at the run's end."""
        self.stop()
        self._answers.stop()


class _LocalJoiner:
    """Starts the script's process at once, and again where that may help.

    Args:
        assignment: That of the first try.
        variables: The process's environment.
        folder: Its working folder.
        lender: Gives each of its processes shared memory.
        reads: See `LocalDevices`.
        on_failure: Called with the joiner's name once it has failed for good.
    """

    def __init__(
        self,
        assignment: Assignment,
        variables: Mapping[str, str],
        folder: Path,
        lender: Lender | None,
        reads: Reads,
        on_failure: Callable[[str], None],
    ):
        self._assignment = assignment
        self._variables = variables
        self._folder = folder
        self._lender = lender
        self._reads = reads
        self._on_failure = on_failure
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._restarts = Restarts()
        self._script: Script | None = None
        with contextlib.suppress(OSError):  # `release` tries again, and tells
            self._script = self._new_script()

    def release(self, answers: bytes) -> None:
        threading.Thread(target=self._follow, args=(answers,), daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()
        self._close_script()

    def _new_script(self) -> Script:
        handles = None
        try:
            handles = self._lender and self._lender.expect()
        except OSError as error:
            self._lender = None
            say(f"thinwire: {describe_fallback(self._assignment.name, str(error))}")
        assignment = msgspec.structs.replace(self._assignment, handles=handles)
        return Script(assignment, self._variables, self._folder)

    def _close_script(self) -> None:
        with self._lock:
            if self._script is not None:
                self._script.close()
                self._script = None

    def _follow(self, answers: bytes) -> None:
        name = self._assignment.name
        try:
            while script := self._released_script(answers):
                self._await_end(script)
                if not self._prepare_restart(script):
                    return
                self._close_script()
            return
        except _FailedError as error:
            line = str(error)
        except OSError as error:
            line = f"thinwire: {name} can't take part: {error}"
        self._close_script()  # now, since the training may need that space at once
        if not self._stopped.is_set():
            say(line)
            self._on_failure(name)

    def _released_script(self, answers: bytes) -> Script | None:
        """The process that runs, or a new one. None after `stop`."""
        with self._lock:
            if self._stopped.is_set():
                return None
            script = self._script or self._new_script()
            self._script = script
            give_databases(script.notes, self._reads.databases)
            (script.notes / RELEASED).touch()

        def write(pipe: IO[bytes]) -> None:
            with contextlib.suppress(OSError, ValueError):  # the process has ended
                pipe.write(answers)

        # In a thread: a pipe holds little, and the script reads it only at its first question.
        threading.Thread(target=write, args=(script.tree.process.stdin,), daemon=True).start()
        return script

    def _await_end(self, script: Script) -> None:
        allowance = DiskAllowance(script.notes)
        while script.tree.process.poll() is None and not self._stopped.wait(_LOOK_EVERY):
            self._check_disk(allowance)
            log.follow()
        log.follow()

    def _prepare_restart(self, script: Script) -> bool:
        """Judge why the process has ended. False if the run is over. Raises a `_FailedError`."""
        if self._stopped.is_set():
            return False
        assignment = self._assignment
        code = script.tree.process.returncode
        has_worked = (script.notes / CONNECTED).exists()
        reason = f"the script on {assignment.name} {describe_exit(code)}{memory_hint(code)}"
        if has_outcome := (script.notes / OUTCOME).exists():
            outcome = msgspec.json.decode((script.notes / OUTCOME).read_bytes(), type=Outcome)
            if outcome.kind == "over":
                return False
            reason = ". ".join(filter(None, [outcome.reason, outcome.advice]))
        log.said(reason)
        self._check_disk(DiskAllowance(script.notes))  # a full disk may show as any error
        if has_worked and not has_outcome and self._restarts.allow(script.notes):
            say(f"thinwire: {reason}. Starting it again")
        elif not has_worked and not assignment.is_second_try:
            # Many scripts refuse an output folder that exists. Hiding what the first host has made
            # isn't the first choice, since the joiner would then download and prepare data again.
            self._assignment = msgspec.structs.replace(
                assignment, imports_only=False, hidden=self._reads.made(), is_second_try=True
            )
        else:
            lines = (script.notes / OUTPUT).read_text("utf-8", "replace").splitlines()
            shown = [
                f"  {assignment.name}: {line}" for line in lines[-_LAST_LINES:] if line.strip()
            ]
            raise _FailedError("\n".join([*shown, f"thinwire: {reason}"]))
        return True

    def _check_disk(self, allowance: DiskAllowance) -> None:
        if shortage := allowance.shortage():
            raise _FailedError(f"thinwire: {self._assignment.name} was stopped: {shortage}")


class _FailedError(Exception):
    """A local joiner has failed for good. The text is for the user."""

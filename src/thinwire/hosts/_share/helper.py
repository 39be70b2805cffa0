"""The process in which a joiner of `share` runs the script, up to its training."""

from __future__ import annotations

import contextlib
import importlib
import os
import ssl
import sys
import sysconfig
import time
import traceback
from pathlib import Path
from typing import Literal, NoReturn

import msgspec

from thinwire._base import log, pauses
from thinwire._base.collecting import long_lived
from thinwire._base.files import write_whole
from thinwire._base.importing import when_imported
from thinwire._base.observing import one_line
from thinwire._base.printing import say
from thinwire._base.system.processes import use_idle_terminal
from thinwire.errors import RendezvousError
from thinwire.hosts._cards import hide_gpus_if_on_cpu
from thinwire.hosts._channel import PATIENCE, EndedError
from thinwire.hosts._files.imports import opening_of
from thinwire.hosts._meeting.entering import reconnect
from thinwire.hosts._messages import IS_OVER, Hello
from thinwire.hosts._share.answers import Questions
from thinwire.hosts._share.disk import DiskAllowance
from thinwire.hosts._share.overlay import leave_files_alone
from thinwire.hosts._share.quiet import keep_quiet
from thinwire.run._tracebacks import hide_own_frames
from thinwire.run._unedited.children import keep_training_here
from thinwire.run.program import Program
from thinwire.share._joiner.place import Place
from thinwire.share._memory.partner import Handles
from thinwire.wire._invitations.invitation import Invitation
from thinwire.wire._invitations.invited import Purpose

ASSIGNMENT = "assignment"
RELEASED = "released"
CONNECTED = "connected"
OUTCOME = "outcome"
"""The files in a private folder by which this process and its launcher talk."""


class Assignment(msgspec.Struct, kw_only=True, frozen=True):
    """What the launcher asks of the process. `name` and `first` are the two hosts' names.

    Attributes:
        is_local: Whether it runs in the first host's own folder, for `--devices`.
        hidden: The paths that it is not to see there.
        is_second_try: Whether a first try there has failed, so that databases are copied.
        handles: Those of the memory that it shares with the first host.
        log_file: The launcher's log, which is the first host's for a local joiner.
    """

    invitation: str
    hello: Hello
    name: str
    first: str
    command: list[str]
    coded: bool
    patience: float
    imports_only: bool
    is_local: bool = False
    hidden: list[str] = []
    is_second_try: bool = False
    handles: Handles | None = None
    log_file: str = msgspec.field(default_factory=log.path)


class Outcome(msgspec.Struct, frozen=True):
    """Why the process has ended.

    Attributes:
        kind: The run is over, the first host is lost, or this PC can't go on.
        advice: What may help, as far as the process can tell.
    """

    kind: Literal["over", "lost", "failed"]
    reason: str = ""
    advice: str = ""


def main() -> NoReturn:
    """Do the assignment in the folder that the command line names."""
    pauses.follow_launcher()
    _Helper(Path(sys.argv[1])).run()


def _allow_any_device(_: object) -> None:
    from thinwire.run._unedited._frameworks import (
        allow_any_device,  # imports torch, as the script has by now
    )

    allow_any_device()


def _import_ahead(program: Program) -> None:
    """Import what the program begins with, in its order and with its arguments and variables."""
    sys.argv = [program.target, *program.arguments]
    tool = program.tool
    if program.is_module:
        return
    script = Path(program.target).resolve()
    if not sys.flags.safe_path:
        sys.path[0] = sysconfig.get_path("scripts") if tool else str(script.parent)
    if tool:
        tool.load()
        return
    folders = (Path(name).resolve() for name in sys.path if "-packages" not in name)
    roots = [script.parent, *(folder for folder in folders if folder.is_relative_to(Path.cwd()))]
    exec(compile(opening_of(script, roots), script, "exec", dont_inherit=True), {})


def _load_optimizers() -> None:
    """A process's first optimizer imports seconds of torch, and now there is time for that."""
    if torch := sys.modules.get("torch"):
        torch.optim.SGD([torch.zeros(1, device="cpu")])


def _load_engine() -> None:
    """It would otherwise load at the script's first call, when the first host already trains."""
    if "torch" in sys.modules:
        importlib.import_module("thinwire.share._joiner.requests")


class _Helper:
    def __init__(self, notes: Path):
        self._notes = notes
        self._task = msgspec.json.decode((notes / ASSIGNMENT).read_bytes(), type=Assignment)
        (notes / ASSIGNMENT).unlink()
        self._pid = os.getpid()
        self._folder = os.path.join(os.getcwd(), "")

    def run(self) -> NoReturn:
        task = self._task
        log.attach(task.log_file, task.name)
        hide_gpus_if_on_cpu()
        if task.is_local:
            leave_files_alone(self._notes, task.hidden, copies_databases=task.is_second_try)
        if task.coded:
            from thinwire.share._coded.hosts import CodedJoiner

            with CodedJoiner(self._connect, task.name, say, self._leave):
                self._leave(None)
        from thinwire.share._joiner.start import Joiner

        program = Program.of(task.command)
        questions = Questions(task.is_local)
        use_idle_terminal()
        keep_quiet(self._notes)
        when_imported("transformers.training_args", _allow_any_device)
        keep_training_here(program, until=lambda: False)
        reason = "has ended before any training"
        advice = ""
        try:
            program.check()
            with Joiner(self._connect, say, self._leave, handles=task.handles) as joiner:
                if task.imports_only:
                    with long_lived():
                        _import_ahead(program)
                        _load_optimizers()
                        _load_engine()
                    self._await_release()
                joiner.stop_at(self._places, is_early=not self._is_released())
                program.take_over()
        except BaseException as error:
            if os.getpid() != self._pid:
                raise
            if not isinstance(error, SystemExit):
                self._log(error)
                hide_own_frames(error)
                sys.excepthook(type(error), error, error.__traceback__)
                reason = f"failed with {one_line(error)[:2000]}{self._place(error)}"
                advice = self._advice(error)
            elif error.code:
                reason = f"has ended with sys.exit({error.code!r})"
        if questions.explanation:
            reason += f". {questions.explanation}"
        verb = "has left" if (self._notes / CONNECTED).exists() else "could not start"
        self._end(Outcome("failed", f"{task.name} {verb}: {program.name} {reason}", advice))

    def _log(self, error: BaseException) -> None:
        """A local joiner gets a second try, and an early start may only lack some files."""
        is_last_try = self._task.is_second_try or not self._task.is_local
        if is_last_try and self._is_released():
            log.failed("the script", error)
        else:
            log.tolerated("a first start of the script", error)

    def _is_released(self) -> bool:
        return (self._notes / RELEASED).exists()

    def _place(self, error: BaseException) -> str:
        """The innermost line of the user's own files. The first host doesn't see the traceback."""
        for frame in reversed(traceback.extract_tb(error.__traceback__)):
            file = frame.filename.removeprefix(self._folder)
            if not os.path.isabs(file) and not file.startswith("<"):
                return f" ({file}, line {frame.lineno})"
        return ""

    def _advice(self, error: BaseException) -> str:
        name = self._task.name
        if self._task.is_local:
            is_refused = "Permission denied" in str(error) or "Read-only" in str(error)
            return "A joiner of --devices may change no file of this PC" if is_refused else ""
        if isinstance(error, ModuleNotFoundError):
            return f"Install that package on {name}, and join again"
        if isinstance(error, FileNotFoundError):
            if os.path.isabs(str(error.filename)) and os.getcwd() not in str(error.filename):
                return f"Copy it to that place on {name}, or give its path as an argument"
            place = os.path.abspath(str(error.filename))
            if place.startswith(self._folder) and f"{os.sep}." in place[len(self._folder) - 1 :]:
                return f"Hidden files are never sent. Copy it to {place} on {name}, and join again"
            return f"If {self._task.first} has that file, --send there adds it"
        if any(word in str(error) for word in ("gated repo", "401 Client Error")):
            return f"A joiner uses its own hub token: run `hf auth login` on {name}"
        return ""

    def _await_release(self) -> None:
        """Until the first host trains, and all files are here."""
        while not self._is_released():
            time.sleep(0.02)

    def _places(self) -> list[Place]:
        self._await_release()
        text = (self._notes / RELEASED).read_bytes()
        return msgspec.json.decode(text, type=list[Place]) if text else []

    def _connect(self) -> ssl.SSLSocket:
        self._await_release()
        task = self._task
        # The launcher looks only now and then, and a short training could save before that.
        if task.is_local and (shortage := DiskAllowance(self._notes).shortage()):
            self._end(Outcome("failed", f"{task.name} was stopped: {shortage}"))
        invitation = Invitation.parse(task.invitation)
        while True:
            try:
                channel, _ = reconnect(invitation, Purpose.WORK, task.first, task.patience)
            except RendezvousError as error:
                self._end(Outcome("lost", str(error)))  # an error would run the script's handlers
            with contextlib.suppress(OSError, EndedError):
                channel.send(task.hello)
                channel.socket.settimeout(PATIENCE)
                if (answer := channel.socket.recv(1)) == IS_OVER:
                    self._end(Outcome("over"))
                if answer:
                    channel.socket.settimeout(None)
                    (self._notes / CONNECTED).open("ab").close()  # it keeps its first time
                    return channel.socket
            channel.socket.close()
            time.sleep(1.0)

    def _leave(self, reason: str | None) -> NoReturn:
        if reason is None:
            self._end(Outcome("over"))
        self._end(Outcome("failed", f"{self._task.name} has left: {reason}"))

    def _end(self, outcome: Outcome) -> NoReturn:
        """No `finally` and no exit handler of the script runs. The launcher ends its workers."""
        try:
            write_whole(self._notes / OUTCOME, msgspec.json.encode(outcome))
            if "tqdm" in sys.modules and not (self._notes / CONNECTED).exists():
                print(file=sys.stderr)  # the script's bar never ends its line
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(0)

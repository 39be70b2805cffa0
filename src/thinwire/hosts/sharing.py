"""`thinwire share`: run the program, and bring joiners to its trainings, in whichever process."""

from __future__ import annotations

import contextlib
import os
import pickle
import re
import socket
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from thinwire._base import log
from thinwire._base.parts import parse_parts
from thinwire._base.patching import patch
from thinwire._base.printing import say
from thinwire._base.system.awake import staying_awake
from thinwire._base.system.commands import (
    executable_at,
    replace_process,
    start_in_place,
    wait_in_place,
)
from thinwire._base.system.shell import command_line
from thinwire.errors import InputError, ThinwireError
from thinwire.hosts._cards import read_devices as read_devices
from thinwire.hosts._files.bundle import check_at_start, refuse_secrets
from thinwire.hosts._files.listing import counted
from thinwire.hosts._meeting.lobby import Lobby
from thinwire.hosts._share.children import Children
from thinwire.hosts._share.command import is_thinwire, outside_command
from thinwire.hosts._share.local import describe_devices
from thinwire.hosts._share.training import Inviting as Inviting
from thinwire.hosts._version import code_version
from thinwire.run._tracebacks import hide_own_frames
from thinwire.run.program import Program, without_python
from thinwire.share._settings import Sharing

_CLOSING = 0.5

_WANTS_RANKS = re.compile(r"variable (RANK|WORLD_SIZE) expected|^'(LOCAL_RANK|RANK|WORLD_SIZE)'$")
"""The errors of a script that looks for torchrun's variables."""


def read_settings(
    hosts: int | None,
    parts: str | None,
    bits: int | None,
    out: Path | None,
    delay: bool,
    local_norm: bool,
) -> Sharing:
    """The options of these names, each None if it wasn't given. Raises an InputError."""
    return Sharing(
        hosts=hosts or 1,
        parts=None if parts is None else parse_parts(parts),
        bits=bits,
        delay=delay,
        local_norm=local_norm,
        out=out and out.absolute(),
    )


def prepare_sharing(request: Inviting) -> Callable[[], None]:
    """Check the request, and open the port.

    Returns:
        What runs the program, as `Program.take_over` does. Whatever that raises is the program's.

    Raises:
        InputError: the command, a file or an option is wrong.
    """
    request = replace(request, command=without_python(request.command))
    settings = replace(request.settings, local_joiners=len(request.devices[1:]))
    request = replace(request, settings=settings)
    if (parts := settings.parts) and len(parts) < len(request.devices):
        raise InputError(
            f"--parts has {len(parts)} numbers for the {len(request.devices)} devices of "
            "--devices; give one number for each"
        )
    if (words := outside_command(request.command)) is None:
        Program.of(request.command).check()
    if request.send is not None and not request.coded:
        check_at_start(request.send)
        # This PC's other devices need no files, and no joiner gets a shell script.
        if settings.hosts > len(request.devices) and not words:
            # Reading all modules delays the start, unless the run waits for a joiner anyway.
            refuse_secrets(request.command, request.send, follows_imports=settings.hosts > 1)
    log.start("share", code_version(), say)
    request = replace(request, log_file=log.path())
    return _SharedRun(request, request.lobby(), _Outside(words=words) if words else None).begin


def go_on_after_exec() -> None:
    """Run the command by which the program has replaced itself; see `_SharedRun._on_exec`."""
    file = Path(sys.argv[1])
    request, keys, descriptor, count, outside = pickle.loads(file.read_bytes())
    file.unlink()
    log.attach(request.log_file, "share", say)
    sock = socket.socket(fileno=descriptor)
    sock.set_inheritable(False)
    lobby = request.lobby((keys, sock))
    lobby.training = count
    _SharedRun(request, lobby, outside).run()


@dataclass(frozen=True, kw_only=True)
class _Outside:
    """A program that can't run in this process. The other fields are those of an `os.execve`."""

    words: Sequence[str]
    executable: str | None = None
    env: Mapping[str, str] | None = None
    folder: str | None = None


class _SharedRun:
    def __init__(self, request: Inviting, lobby: Lobby, outside: _Outside | None):
        self._request = request
        self._lobby = lobby
        self._outside = outside
        self._children = Children(request, lobby)
        self._pid = os.getpid()
        self._root = os.getcwd()
        self._environment = dict(os.environ)
        self._execve = os.execve

    def begin(self) -> None:
        """Print the invitation, and run the program. Blocks."""
        sends = self._request.send is not None
        if self._request.devices:
            say(describe_devices(self._request.devices))
            say(self._lobby.short_directions(self._headline(), sends))
        else:
            say("\n".join(self._lobby.directions(self._headline(), sends)))
        self.run()

    def run(self) -> None:
        """Run the program. Blocks."""
        training = self._children.own
        failure = None
        try:
            with staying_awake():
                self._children.open()
                training.watch(starts_early=self._outside is None)
                training.open(self._lobby, number=0)
                training.note_start()
                if self._outside is None:
                    patch("os.execv", self._on_exec)
                    patch("os.execve", self._on_exec)
                    Program.of(self._request.command).take_over()
                else:
                    sys.exit(self._run_outside(self._outside))
        except BaseException as error:
            failure = error
            if isinstance(error, Exception):
                log.failed("the script", error)
            if isinstance(error, ThinwireError):
                say(f"error: {error}")
                raise SystemExit(error.exit_code) from None
            if isinstance(error, Exception) and _WANTS_RANKS.search(str(error)):
                error.add_note(self._advice_of_run())
            hide_own_frames(error)
            raise
        finally:
            if os.getpid() == self._pid:  # a process that the script has forked ends here too
                self._close(failure)

    def _advice_of_run(self) -> str:
        script = command_line(self._request.command)
        return (
            "thinwire: this script is written for several ranks, and `share` is for one GPU's. "
            f"On two PCs: thinwire run --hosts 2 {script}. On this one: thinwire run --processes 2 "
            f"{script}"
        )

    def _headline(self) -> str:
        settings = self._request.settings
        if (others := settings.num_awaited - settings.local_joiners) > 0:
            where = "it" if others == 1 else "each"
            return f"the training will wait for {counted(others, 'more PC')}. On {where}, run:"
        if self._request.devices:
            return "other PCs can join too:"
        return "training. To speed it up, run this on any other PC, at any time:"

    def _run_outside(self, outside: _Outside) -> int:
        env = outside.env
        if folder := self._children.folder:
            env = folder.for_shell(outside.words, os.environ if env is None else env)
        try:
            process = start_in_place(outside.words, outside.executable, env, outside.folder)
        except OSError as error:
            raise InputError(f"{outside.words[0]} can't be started: {error.strerror}") from None
        if (code := wait_in_place(process)) == 0:
            with contextlib.suppress(KeyboardInterrupt):
                self._children.await_background()
        return code

    def _on_exec(self, plain: Callable[..., Any], path: Any, argv: Any, env: Any = None) -> Any:
        """Replace this process by a new launcher, which keeps the port and starts the command.

        Staying here to wait for the command would keep the script's threads, ports and GPU memory.
        """
        words = list(map(os.fsdecode, argv))
        executable = None if isinstance(path, int) else executable_at(os.fsdecode(path))
        is_ours = os.getpid() == self._pid and not self._lobby.closed.is_set()
        if executable and words and is_ours and not is_thinwire(words):
            variables = dict(os.environ if env is None else env)
            self._hand_over(
                _Outside(words=words, executable=executable, env=variables, folder=os.getcwd())
            )
        return plain(path, argv) if env is None else plain(path, argv, env)

    def _hand_over(self, outside: _Outside) -> None:
        """Returns only if a child has the port."""
        children = self._children
        if not children.close():
            say("thinwire: the program starts anew during a training, so no later one is shared")
            return
        children.own.stop(None, is_only=False)
        keys, sock = self._lobby.pause()
        children.own.returning = 0
        children.own.dismiss(None, has_next=True)
        sock.set_inheritable(True)
        descriptor, file = tempfile.mkstemp(prefix="thinwire-")
        with open(descriptor, "wb") as stream:
            pickle.dump((self._request, keys, sock.fileno(), self._lobby.training, outside), stream)
        with contextlib.suppress(OSError):
            os.chdir(self._root)
        code = f"from {__name__} import go_on_after_exec; go_on_after_exec()"
        replace_process(self._execve, [sys.executable, "-P", "-c", code, file], self._environment)

    def _close(self, error: BaseException | None) -> None:
        children = self._children
        goes_on = False
        with contextlib.suppress(KeyboardInterrupt):
            goes_on = not children.close()
        if goes_on and not (isinstance(error, KeyboardInterrupt) or getattr(error, "code", 0)):
            say("thinwire: the training goes on in the background, and stays shared")
        children.own.stop(error, is_only=not children.has_news)
        children.own.dismiss(error, has_next=goes_on)
        with contextlib.suppress(KeyboardInterrupt):
            # In a thread: one of the lobby's may be in the middle of a large file's digest.
            closing = threading.Thread(target=self._lobby.close, daemon=True)
            closing.start()
            closing.join(_CLOSING)

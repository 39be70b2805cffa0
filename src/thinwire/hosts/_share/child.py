"""A Python below `thinwire share`. If it trains, it borrows the port, and joiners come to it."""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire._base import log
from thinwire._base.printing import relay_lines, say
from thinwire._base.system.pipes import receive_socket
from thinwire._base.system.processes import in_forked_children
from thinwire.hosts._share.command import is_thinwire, python_command, short_command
from thinwire.hosts._share.reaching import GONE, Folder, at_first_backward, when_a_fork_trains

if TYPE_CHECKING:
    from thinwire.hosts._meeting.lobby import Lobby
    from thinwire.hosts._share.training import Inviting

LEFT_ALONE = "THINWIRE_NOT_FOR"
"""Names the folder in thinwire's own processes, such as a joiner's, and in all that they start."""

IN_MULTIPROCESSING = (
    "multiprocessing has started the training, so it has no command that a joiner could run. "
    "Calling its function directly, or starting it as a script with subprocess, would help"
)


def adopt(path: str) -> None:
    """Prepare this process before its first line. `path` is that of the run's `Folder`."""
    folder = Folder(Path(path))
    if os.environ.get(LEFT_ALONE) == path or is_thinwire(["python", *sys.orig_argv[1:]]):
        os.environ[LEFT_ALONE] = path
    else:
        _prepare(folder)
    folder.sign_of(os.getpid()).touch()


def error_stream() -> tuple[int, int] | None:
    """What is equal for two processes with one error stream. None if the system doesn't tell."""
    with contextlib.suppress(OSError):
        status = os.fstat(2)
        return (status.st_dev, status.st_ino) if status.st_ino else None
    return None


def tell_unshared(folder: Folder, name: str, reason: str) -> None:
    """Say that the training which begins in this process isn't shared."""
    from thinwire.hosts._share.training import unshared_line

    if not folder.tell(line := unshared_line(name, reason)):
        say(line)


def _prepare(folder: Folder) -> None:
    words = python_command(sys.orig_argv)
    has_program = bool(words) and words[0] not in ("-c", "-")
    name = os.path.basename(words[words[0] == "-m"]) if has_program else "a Python"
    folder.pass_on()
    if reason := _obstacle(words, has_program):
        if os.environ.get("LOCAL_RANK", "0") == "0":
            at_first_backward(lambda: tell_unshared(folder, name, reason))
        return
    when_a_fork_trains(lambda: tell_unshared(folder, f"a process of {name}", IN_MULTIPROCESSING))
    request, stream = folder.read("request")
    if stream is None or stream != error_stream():  # a GUI keeps its training's output to itself
        relay_lines(folder.tell)
    log.attach(request.log_file, name, say)
    _Child(folder, replace(request, command=short_command(words)))


def _obstacle(words: list[str], has_program: bool) -> str:
    """Why a training in this process couldn't be shared; "" if it could."""
    size = os.environ.get("WORLD_SIZE", "1")
    if size != "1" and "RANK" in os.environ:
        return (
            f"its launcher has started {size} ranks, which divide the training among themselves. "
            "Having it start one process, as it does with CUDA_VISIBLE_DEVICES=0, would help"
        )
    if has_program:
        return ""
    if "multiprocess" in "".join(words[:2]):
        return IN_MULTIPROCESSING
    return "its code comes from -c or from its input, so no joiner can run it. A script would help"


class _Child:
    def __init__(self, folder: Folder, request: Inviting):
        from thinwire.hosts._share.training import Training
        from thinwire.run._tracebacks import hide_own_frames

        self._folder = folder
        self._request = request
        self._pid = os.getpid()
        self._pipe: Any = None
        self._lobby: Lobby | None = None
        self._training = Training(request, self._claim)
        self._training.watch(starts_early=False)
        hide_own_frames()
        atexit.register(self._end)  # first, so that it runs after the script's own handlers
        self._training.note_start()

    def _claim(self) -> None:
        from thinwire.hosts._share.training import UnsharedError

        try:
            pipe = self._folder.connect()
            pipe.send(("claim", self._pid, list(self._request.command)))
            if isinstance(answer := pipe.recv(), str):
                pipe.close()
                raise UnsharedError(answer)
            keys, number = answer
            sock = receive_socket(pipe)
        except GONE:
            raise UnsharedError(
                "the program that has started it is over, and so is `thinwire share`. Having that "
                "program wait for the training would help"
            ) from None
        self._pipe = pipe
        in_forked_children(pipe.close)  # its end is what tells of this process's death
        self._lobby = self._request.lobby((keys, sock))
        self._training.open(self._lobby, number)

    def _end(self) -> None:
        if os.getpid() != self._pid or self._lobby is None:
            return
        error = getattr(sys, "last_value", None)
        if isinstance(error, Exception):
            log.failed("the script", error)
        self._training.stop(error, is_only=False)
        self._lobby.pause()
        has_parent = False
        with contextlib.suppress(*GONE):
            has_parent = not self._pipe.poll()
        self._training.dismiss(error, has_next=has_parent)
        with contextlib.suppress(*GONE), self._pipe:
            self._pipe.send(self._training.num_guests)

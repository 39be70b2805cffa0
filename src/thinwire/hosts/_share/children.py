"""The process of `thinwire share` lends its port to the Python below it that begins to train.

That Python then accepts the joiners itself, so no byte of the training passes through a GUI's
process. One training has the port at a time. Callers wait in its queue while it changes hands.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

from thinwire._base.printing import printable, say
from thinwire._base.system.pipes import folder_for_pipe, send_socket
from thinwire._base.system.processes import has_loaded_torch, in_forked_children
from thinwire._base.system.scratch import Scratch
from thinwire._base.system.shell import command_line
from thinwire.hosts._meeting.lobby import Lobby
from thinwire.hosts._share.child import IN_MULTIPROCESSING, LEFT_ALONE, error_stream, tell_unshared
from thinwire.hosts._share.command import python_command
from thinwire.hosts._share.reaching import GONE, Folder, when_a_fork_trains
from thinwire.hosts._share.training import Inviting, Training, UnsharedError
from thinwire.run.program import Program

_LOOK_EVERY = 1.0

_HANDING_BACK = 1.0
"""Seconds for which a child that has just ended may still seem to have the port."""


class Children:
    """Answers the Pythons below this process, from `open` until `close`.

    Args:
        request: As the user has given it.
        lobby: Has the port, and counts the trainings.

    Attributes:
        own: The training of this process, where joiners also wait between its children's.
        folder: None unless it is open.
        has_news: Whether the user has been told of a training in another process.
    """

    def __init__(self, request: Inviting, lobby: Lobby):
        self.own = Training(request, self._claim_for_own)
        self.folder: Folder | None = None
        self.has_news = lobby.training > 0
        self._request = request
        self._lobby = lobby
        self._root = Path.cwd()
        self._name = Program.of(request.command).name
        self._port = threading.Lock()
        self._holder = ""
        self._closed = threading.Event()
        self._listener: Any = None
        self._scratch: Scratch | None = None

    def open(self) -> None:
        """Reach all that this process starts from now on."""
        try:
            self._scratch = folder_for_pipe()
            folder = Folder(self._scratch.path)
            self._listener = folder.prepare()
            self._write_request(folder)
            folder.sign_of(os.getpid()).touch()
        except OSError as error:  # a full disk is no reason to fail a script that starts nothing
            say(f"thinwire: a training in another process won't be shared: {error}")
            return
        self.folder = folder
        folder.pass_on()
        in_forked_children(self._listener.close)
        name = f"a process of {self._name}"
        when_a_fork_trains(lambda: tell_unshared(folder, name, IN_MULTIPROCESSING))
        for work in (self._accept, self._look_for_strangers):
            threading.Thread(target=work, args=(folder,), daemon=True).start()

    def await_background(self) -> None:
        """If no training has begun, wait for one in what the program has left running. Blocks.

        A shell script may end with `python train.py &`.
        """
        is_told = False
        while self.folder and not self.has_news:
            if not (left := _left_running(self.folder)):
                break
            if not is_told:
                say(
                    f"thinwire: {self._name} has ended, and has left {left} running. Waiting for a "
                    "training there. Ctrl-C ends this wait"
                )
            is_told = True
            time.sleep(_LOOK_EVERY / 4)

    def close(self) -> bool:
        """Lend the port no more. False if a child keeps it, whose training then goes on shared."""
        is_back = self.own.trains or self._port.acquire(timeout=_HANDING_BACK)
        self._closed.set()
        if self.folder is not None:
            with contextlib.suppress(OSError):
                self._listener.close()
        if self._scratch is not None:
            self._scratch.remove()
        return is_back

    def _write_request(self, folder: Folder) -> None:
        """Children may have other working folders, and each training has its own report."""
        request = self._request
        send = request.send and [str(self._root / os.path.expanduser(x)) for x in request.send]
        settings = request.settings
        if settings.out and self._lobby.training:
            settings = replace(settings, out=settings.out / str(self._lobby.training + 1))
        folder.write("request", (replace(request, send=send, settings=settings), error_stream()))

    def _claim(self, name: str) -> None:
        if not self._port.acquire(timeout=_HANDING_BACK):
            raise UnsharedError(
                f"the joiners belong to {self._holder} until its process ends, since they help one "
                "training at a time"
            )
        self._holder = name
        self._lobby.training += 1

    def _claim_for_own(self) -> None:
        self._claim(self._name)

    def _accept(self, folder: Folder) -> None:
        while not self._closed.is_set():
            try:
                pipe = self._listener.accept()
            except GONE:
                self._closed.wait(0.01)
                continue
            threading.Thread(target=self._answer, args=(folder, pipe), daemon=True).start()

    def _answer(self, folder: Folder, pipe: Any) -> None:
        with contextlib.suppress(*GONE), pipe:
            verb, *arguments = pipe.recv()
            if verb == "say":
                self.has_news = True
                say(*arguments)
                pipe.send(True)
            else:
                self._lend(folder, pipe, *arguments)

    def _lend(self, folder: Folder, pipe: Any, pid: int, command: list[str]) -> None:
        """Return when the child's training is over, however its process ends. Blocks."""
        try:
            self._claim(Program.of(command).name)
        except UnsharedError as error:
            pipe.send(str(error))
            return
        try:
            say(f"thinwire: sharing the training of {_shown(command)}")
            keys, sock = self._lobby.pause()
            self.own.is_elsewhere = True
            self.own.local.stop()
            self.own.returning = 0
            with contextlib.suppress(OSError):
                self._write_request(folder)
            pipe.send((keys, self._lobby.training))
            send_socket(pipe, sock, pid)
            self.has_news = True
            self.own.returning = pipe.recv()
        finally:
            self.own.is_elsewhere = False
            if not self._closed.is_set():
                self._lobby.open(self.own)
            self._port.release()

    def _look_for_strangers(self, folder: Folder) -> None:
        """Name each process below this one that uses torch, and in which thinwire doesn't act."""
        named: set[psutil.Process] = set()
        while not self._closed.wait(_LOOK_EVERY) and not self.own.trains:
            if self.own.is_elsewhere:  # the search would take time from that training
                continue
            with contextlib.suppress(psutil.Error, OSError):
                for process in psutil.Process().children(recursive=True):
                    if process not in named and (line := _stranger_line(process, folder)):
                        named.add(process)
                        self.has_news = True
                        say(line)


def _left_running(folder: Folder) -> str:
    """The name of a process that the program has started, and that has lost its parent; or ""."""
    own = psutil.Process()
    known = {own, *own.children(recursive=True)}
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if process not in known and str(folder.path) in process.environ().get("PYTHONPATH", ""):
                return process.name()
    return ""


def _stranger_line(process: psutil.Process, folder: Folder) -> str:
    with contextlib.suppress(psutil.Error, OSError):
        if folder.sign_of(process.pid).exists():
            return ""
        words = process.cmdline()
        parent = psutil.Process(process.ppid())
        if not words or (parent.cmdline(), parent.exe()) == (words, process.exe()):  # a fork
            return ""
        if not has_loaded_torch(process):  # first, since a starting process shows no variables
            return ""
        if LEFT_ALONE in process.environ():  # a local joiner's helper, which can't leave a sign
            return ""
        if not folder.sign_of(parent.pid).exists() and has_loaded_torch(parent):
            return ""  # a helper of one that is named
        if str(folder.path) in process.environ().get("PYTHONPATH", ""):
            cause = (
                f"{words[0]} lacks this version of thinwire, or runs with -I, -E or -S. Installing "
                "thinwire for that Python would help"
            )
        else:
            cause = (
                "it was started with a new PYTHONPATH. Keeping the old one, as in "
                "PYTHONPATH=src:$PYTHONPATH, would help"
            )
        name = _shown(python_command(words)[:2] or words)
        return f"thinwire: {name} uses torch, and would train on this PC alone: {cause}"
    return ""


def _shown(command: list[str]) -> str:
    return printable(command_line(command), lines=False)[:500]

"""Signs of life of a process whose interpreter is held.

One long call into an extension that never lets go of the interpreter's lock, such as writing a huge
pickle, stops every thread of a process, the communication thread as well. So a small process beside
it says on connections of its own that this one still runs. It is silent while this one is stopped,
and ends with it.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Mapping

_PROGRAM = """# thinwire: tells the other ranks that this one runs
import os, select, sys
parent, every, *lines = sys.argv[1:]
while os.getppid() == int(parent):
    try:
        with open(f"/proc/{parent}/stat") as file:
            state = file.read().rpartition(")")[2]
    except OSError:  # macOS
        with os.popen(f"ps -o state= -p {parent}") as file:
            state = file.read()
    stopped = state.split()[0][0] in "Tt"
    for line in () if stopped else lines:
        try:
            os.write(int(line), b".")
        except OSError:
            pass  # full, or nobody is there any more
    if select.select([0], [], [], float(every))[0]:
        break
"""


class Liveness:
    """Says that this process runs, and hears it of the others.

    Args:
        lines: a connection to each other process, non-blocking, for nothing else; may be empty.
        every: seconds between two signs.
    """

    def __init__(self, lines: Mapping[int, socket.socket], every: float):
        self._lines = dict(lines)
        self._owner = os.getpid()
        self._helper: subprocess.Popen[bytes] | None = None
        if not lines:
            return
        numbers = [line.fileno() for line in lines.values()]
        words = [str(os.getpid()), str(every), *map(str, numbers)]
        with contextlib.suppress(OSError):  # without it, a held interpreter is taken for silence
            self._helper = subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", _PROGRAM, *words],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=numbers,
                start_new_session=True,  # a Ctrl-C is for the program
            )

    def heard(self) -> list[int]:
        """The processes that have given a sign since the last call."""
        found: list[int] = []
        for process, line in list(self._lines.items()):
            try:
                alive = bool(line.recv(4096))
            except BlockingIOError:
                continue
            except OSError:
                alive = False
            if alive:
                found.append(process)
            else:
                self._lines.pop(process).close()
        return found

    def end(self) -> None:
        """Say no more."""
        for line in self._lines.values():
            line.close()
        self._lines = {}
        if self._helper is not None and os.getpid() == self._owner:  # and no forked child
            self._helper.kill()
            self._helper.communicate()
            self._helper = None

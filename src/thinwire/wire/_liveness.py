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
from collections.abc import Mapping

from thinwire._base.system.liveness import start_signs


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
        with contextlib.suppress(OSError):  # without it, a held interpreter is taken for silence
            self._helper = start_signs(list(lines.values()), every)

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

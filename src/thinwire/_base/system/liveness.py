"""A small process beside this one, which writes to sockets for as long as this one runs."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Sequence

_POSIX = """# thinwire: tells the other ranks that this one runs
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

_WINDOWS = """# thinwire: tells the other ranks that this one runs
import os, socket, sys, threading, time
lines = [socket.fromshare(bytes.fromhex(word)) for word in sys.stdin.readline().split()]
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0))).start()
while True:
    for line in lines:
        try:
            line.setblocking(False)
            line.send(b".")
        except OSError:
            pass  # full, or nobody is there any more
    time.sleep(float(sys.argv[1]))
"""


def start_signs(lines: Sequence[socket.socket], every: float) -> subprocess.Popen[bytes]:
    """Start a process that sends a byte on each socket `every` seconds, until this one ends.

    It is silent while a signal has stopped this process. Ctrl-C doesn't reach it.

    Raises:
        OSError: it can't be started.
    """
    pipe, nowhere = subprocess.PIPE, subprocess.DEVNULL
    if sys.platform == "win32":
        # An environment's python.exe only starts this one, whose id the sockets must be given to.
        python = getattr(sys, "_base_executable", sys.executable)
        helper = subprocess.Popen(
            [python, "-I", "-S", "-c", _WINDOWS, str(every)],
            stdin=pipe,
            stdout=nowhere,
            stderr=nowhere,
            creationflags=subprocess.DETACHED_PROCESS,
        )
        assert helper.stdin is not None
        try:
            helper.stdin.write(" ".join(s.share(helper.pid).hex() for s in lines).encode() + b"\n")
            helper.stdin.flush()
        except OSError:
            helper.kill()
            raise
        return helper
    numbers = [line.fileno() for line in lines]
    words = [str(os.getpid()), str(every), *map(str, numbers)]
    return subprocess.Popen(
        [sys.executable, "-I", "-S", "-c", _POSIX, *words],
        stdin=pipe,
        stdout=nowhere,
        stderr=nowhere,
        pass_fds=numbers,
        start_new_session=True,
    )

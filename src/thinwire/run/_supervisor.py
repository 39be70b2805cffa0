"""Runs on a remote host, sent there as text: starts a command and sees that nothing of it stays.

It needs nothing but Python's own library. It ends the command when its own standard input closes:
that is how the other end says stop, and what happens when the connection is lost.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time

_ENDINGS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def supervise(text: str) -> None:
    """Run a command to its end, or to that of standard input.

    Args:
        text: JSON of marker, command, workdir, env, grace (seconds between asking and killing)
            and master (the first host's address and port; null on that host).
    """
    order = json.loads(text)
    if sys.platform == "linux" and (prctl := getattr(ctypes.CDLL(None), "prctl", None)):
        prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER: orphans come to this process
    else:
        print("this host is not Linux: if torchrun is killed, end its workers", file=sys.stderr)
    for number in _ENDINGS:
        signal.signal(number, _stop)
    print(order["marker"], flush=True)
    program, *arguments = order["command"]
    try:
        if order["workdir"]:
            os.chdir(os.path.expanduser(order["workdir"]))
        child = subprocess.Popen(
            [os.path.expanduser(program), *arguments],
            stdin=subprocess.DEVNULL,
            env={**os.environ, **order["env"]},
            start_new_session=True,
        )
    except OSError as error:
        print(f"cannot start {program} in {os.getcwd()}: {error}", file=sys.stderr)
        sys.exit(127)
    if order.get("master"):
        threading.Thread(target=_watch_master, args=order["master"], daemon=True).start()
    try:
        _until_either_ends(child)
    finally:
        _end(child, order["grace"])
    code = child.wait()
    sys.exit(code if code >= 0 else 128 - code)


def _watch_master(address: str, port: int, seconds: float = 40.0) -> None:
    """Say so if the first host doesn't answer: torchrun would wait for a quarter of an hour."""
    until = time.monotonic() + seconds
    while True:
        try:
            socket.create_connection((address, port), timeout=5).close()
            return
        except OSError as error:
            if time.monotonic() > until:
                print(
                    f"this host cannot reach the first one at {address}:{port} ({error}), and "
                    "torchrun keeps trying. Open that port there, or give the first host another "
                    "`address` or the run another `port` in the hosts file",
                    file=sys.stderr,
                    flush=True,
                )
                return
            time.sleep(1.0)


def _stop(number: int, _frame: object) -> None:
    for ending in _ENDINGS:
        signal.signal(ending, signal.SIG_IGN)  # the end itself is not to be cut short
    sys.exit(128 + number)


def _until_either_ends(child: subprocess.Popen[bytes]) -> None:
    while child.poll() is None:
        ready, _, _ = select.select([0], [], [], 0.1)
        if ready and not os.read(0, 4096):
            return


def _end(child: subprocess.Popen[bytes], grace: float) -> None:
    """Ask the command to end, then kill whatever is left below this process."""
    if child.poll() is None:
        os.killpg(child.pid, signal.SIGTERM)  # torchrun passes it on to its workers
    else:
        _signal(_below(), signal.SIGTERM)
    until = time.monotonic() + grace
    while (child.poll() is None or _below()) and time.monotonic() < until:
        time.sleep(0.05)
    until = time.monotonic() + 5
    while (left := _below()) and time.monotonic() < until:
        _signal(left, signal.SIGKILL)
        time.sleep(0.05)
        child.poll()


def _signal(pids: list[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def _below() -> list[int]:
    """Living processes below this one."""
    children: dict[int, list[int]] = {}
    for pid, state, parent in _processes():
        if state[0] not in "ZX":
            children.setdefault(int(parent), []).append(int(pid))
    found, todo = [], [os.getpid()]
    while todo:
        below = children.get(todo.pop(), [])
        found += below
        todo += below
    return found


def _processes() -> list[list[str]]:
    """Id, state and parent of every process."""
    if not os.path.isdir("/proc/self"):
        command = ["ps", "-A", "-o", "pid=", "-o", "state=", "-o", "ppid="]
        ps = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        rows = [line.split() for line in ps.communicate()[0].splitlines()]
        return [row for row in rows if row[0] != str(ps.pid)]
    rows = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError), open(f"/proc/{name}/stat") as file:
            rows.append([name, *file.read().rpartition(")")[2].split()[:2]])
    return rows

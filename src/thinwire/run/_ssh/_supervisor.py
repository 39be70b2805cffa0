"""Runs on each host, sent there as text: starts torchrun and sees that nothing of it stays.

It needs nothing but Python's own library. It ends the command when its own standard input closes:
that is how the other end says stop, and what happens when the connection is lost.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from typing import NoReturn

_ENDINGS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def supervise(text: str) -> None:
    """Run a command to its end, or to that of standard input.

    Args:
        text: JSON of marker, torchrun's arguments, env, grace (seconds between asking and killing),
            master (the first host's address and port; null on that host), sitecustomize (that
            module's text, or null), plugin_files (torchrun's rendezvous backend, as texts by path),
            and the arguments of `_enter_workdir` and `_find_torchrun`.
    """
    order = json.loads(text)
    if sys.platform == "linux" and (prctl := getattr(ctypes.CDLL(None), "prctl", None)):
        prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER: orphans come to this process
    else:
        print("this host is not Linux: if torchrun is killed, end its workers", file=sys.stderr)
    for number in _ENDINGS:
        signal.signal(number, _stop)
    print(order["marker"], flush=True)
    os.environ.update(order["env"])
    try:
        _enter_workdir(order["workdirs"], order["script"])
        _put_on_path(order["plugin_files"])
        torchrun = _find_torchrun(order["pythons"], order["modules"], order["plugin"])
        command = [*torchrun, *order["arguments"]]
        if order["sitecustomize"]:  # in a folder of its own, which it takes off the path
            _put_on_path({"sitecustomize.py": order["sitecustomize"]})
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
    except (OSError, subprocess.CalledProcessError) as error:
        _refuse(f"cannot start torchrun in {os.getcwd()}: {error}")
    if order.get("master"):
        threading.Thread(target=_watch_master, args=order["master"], daemon=True).start()
    try:
        _until_either_ends(child)
    finally:
        _end(child, order["grace"])
    code = child.wait()
    sys.exit(code if code >= 0 else 128 - code)


def _refuse(reason: str) -> NoReturn:
    print(reason, file=sys.stderr)
    sys.exit(127)


def _enter_workdir(workdirs: list[str], script: str | None) -> None:
    """Change to the first of these folders that exists, and has the script if there is one."""
    paths = [os.path.normpath(os.path.expanduser(folder)) for folder in workdirs]
    tried = " or ".join(dict.fromkeys(paths))
    advice = "as `workdir` in the hosts file"
    folders = [path for path in paths if os.path.isdir(path)]
    if not folders:
        _refuse(f"this host has no folder {tried}. Give the script's folder here {advice}")
    folders = [path for path in folders if os.path.exists(os.path.join(path, script or ""))]
    if not folders:
        _refuse(f"this host has no {script} in {tried}. Copy it there, or give its folder {advice}")
    if len(paths) > 1 and folders[0] not in paths[:-1]:
        note = f"this host works in {folders[0]}, not in {paths[0]}. Give another folder {advice}"
        print(note, file=sys.stderr)
    os.chdir(folders[0])


def _find_torchrun(pythons: list[str | None], modules: list[str], plugin: str) -> list[str]:
    """The torchrun of the first interpreter that has these modules; None is the one on the path.

    The interpreter's folder goes onto the path, as if its environment were activated. It must
    also find the module `plugin`, which is on PYTHONPATH.
    """
    wanted = [*modules, plugin]
    check = f"import importlib.util as u; print(*(m for m in {wanted} if not u.find_spec(m)))"
    faults = []
    for name in pythons:
        path = shutil.which(os.path.expanduser(name or "torchrun"))
        if path is None:
            faults.append(f"there is no {name or 'torchrun on the path of a login'}")
            continue
        if name is None:
            return [path]
        missing = subprocess.check_output([path, "-c", check], stdin=subprocess.DEVNULL, text=True)
        if not missing.strip():
            folder = os.path.dirname(os.path.abspath(path))
            os.environ["PATH"] = os.pathsep.join([folder, *os.get_exec_path()])
            return [path, "-m", "torch.distributed.run"]
        if lacking := [module for module in missing.split() if module != plugin]:
            faults.append(f"{name} lacks {' and '.join(lacking)}")
        else:
            faults.append(f"{name} ignores or replaces PYTHONPATH, which launch needs")
    _refuse(
        f"this host has no Python to train with: {'; '.join(faults)}. Install thinwire here, and "
        "give that environment's interpreter as `python` in the hosts file"
    )


def _put_on_path(files: dict[str, str]) -> None:
    """Have every Python below this process find these files. Only this user can read them."""
    folder = tempfile.mkdtemp(prefix="thinwire-launch-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    for name, text in files.items():
        path = os.path.join(folder, name)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w", encoding="utf-8") as file:
            file.write(text)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))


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

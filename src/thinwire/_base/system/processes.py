"""A process with all that it starts, none of which outlives the launcher, however that ends."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time
import weakref
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import psutil

from thinwire._base.pauses import Counter, system_seconds
from thinwire._base.system import kind
from thinwire._base.system.kind import in_forked_children as in_forked_children
from thinwire._base.system.signals import ENDINGS

GRACE = 5.0
"""Seconds between asking a process to end and killing it."""

CAN_PASS_DESCRIPTORS = not kind.WINDOWS
"""Whether a process of `multiprocessing` can be given an open file by its descriptor."""

CAN_EXEC = not kind.WINDOWS
"""Whether `os.execve` replaces this process. On Windows the shell would see it end."""

_WINDOWS_DEFAULTS = {
    "PYTHONUTF8": "1",  # else a script's open() reads other letters than on Linux and macOS
    "USE_LIBUV": "0",  # torch's builds for Windows have none
    "FOR_DISABLE_CONSOLE_CTRL_HANDLER": "1",  # Intel's libraries would abort at Ctrl-Break
}


class ProcessTree:
    """Starts a command. The terminal's Ctrl-C doesn't reach it: the launcher decides.

    Use it in a `with`, or call `end`. If the launcher is killed, the whole tree is killed too.

    Args:
        command: the program and its arguments.
        env: the whole environment, by default this process's. On Windows it also gets UTF-8 as
            Python's default encoding, and torch's store without libuv.
        pause_file: Where the command can read for how long `suspend_trees` has stopped it.
        options: for `subprocess.Popen`, such as `cwd`, `stdin` and `stdout`.

    Raises:
        OSError: the program can't be started.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        pause_file: Path | None = None,
        **options: Any,
    ):
        defaults = _WINDOWS_DEFAULTS if kind.WINDOWS else {}
        options["env"] = {**defaults, **(os.environ if env is None else env)}
        self._pauses = Counter(pause_file) if pause_file else None
        if self._pauses:
            options["env"] |= self._pauses.variables
        self._members = (_Job if kind.WINDOWS else _Session)(command, options)
        self.process: subprocess.Popen[Any] = self._members.process
        self._ended = False
        self._suspended: list[psutil.Process] = []
        self._suspended_at = 0.0
        _trees.append(weakref.ref(self, _trees.remove))

    def wait(self, timeout: float | None = None) -> int | None:
        """The command's exit code, or None after `timeout` seconds. Ctrl-C interrupts it."""
        until = None if timeout is None else time.monotonic() + timeout
        while self.process.poll() is None and (until is None or time.monotonic() < until):
            time.sleep(0.02)
        return self.process.returncode

    def end(self, grace: float = GRACE) -> int:
        """Ask the command to end, then kill all that is left. Returns its exit code. Blocks."""
        end_trees([self], grace)
        return self.process.returncode

    def pass_on(self, number: signal.Signals) -> None:
        """Send a signal to the command and its children, as torchrun does. On Windows, any signal
        becomes Ctrl-Break."""
        if not self._ended:
            self._members.pass_on(number)

    @property
    def is_busy(self) -> bool:
        """Whether the command still runs, or a child that has got the signal of `pass_on`."""
        return self.process.poll() is None or any(map(is_running, self._members.signalled))

    def kill(self) -> None:
        """End all of it at once, so that no handler of a signal runs. Blocks."""
        if not self._ended:
            self._ended = True
            self._members.kill()
            _kill_all(self._suspended)  # which are no longer found if their parent has died
            self.process.wait()

    def _suspend(self) -> None:
        if self._ended or self._suspended or self.process.poll() is not None:
            return
        with contextlib.suppress(psutil.Error):
            running = [psutil.Process(self.process.pid)]
            while running:  # one may have started another meanwhile
                for process in running:
                    self._suspended.append(process)
                    with contextlib.suppress(psutil.Error):
                        process.suspend()
                running = [x for x in _descendants(self.process.pid) if x not in self._suspended]
        self._suspended_at = system_seconds()  # only now, or their clocks would go back

    def _resume(self) -> None:
        if self._suspended and self.process.poll() is not None:  # it was killed meanwhile
            _kill_all(self._suspended)
        if self._suspended and self._pauses:
            self._pauses.add(system_seconds() - self._suspended_at)
            self._suspended_at = system_seconds()  # in case a signal interrupts this call
        while self._suspended:
            with contextlib.suppress(psutil.Error):
                self._suspended.pop().resume()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()


_trees: list[weakref.ref[ProcessTree]] = []
"""All that this process has started."""


def suspend_trees() -> None:
    """Stop all processes of all trees, until `resume_trees`."""
    for reference in list(_trees):
        if tree := reference():
            tree._suspend()


def resume_trees() -> None:
    """Let them go on, after telling them how long they were stopped."""
    for reference in list(_trees):
        if tree := reference():
            tree._resume()


def end_trees(trees: Iterable[ProcessTree], grace: float = GRACE) -> None:
    """End several trees within the same `grace` seconds. A Ctrl-C kills them at once. Blocks."""
    trees = [tree for tree in trees if not tree._ended]
    until = time.monotonic() + grace
    try:
        asked = [tree for tree in trees if tree.process.poll() is None and tree._members.ask()]
        for tree in asked:
            tree.wait(until - time.monotonic())
    finally:
        for tree in trees:
            tree.kill()


def run_again_for_scripts() -> int | None:
    """On Windows, run this command again as `ProcessTree` would, and return its exit code. Blocks.

    A script that runs in this process is to read its text as the other hosts do, and Python chooses
    the default encoding at its start. Returns None where this process can go on: on other systems,
    and where PYTHONUTF8 is set. A second Ctrl-C kills the command.
    """
    if not kind.WINDOWS or sys.flags.utf8_mode or os.environ.get("PYTHONUTF8"):
        return None
    env = {**_WINDOWS_DEFAULTS, **os.environ, "PYTHONUTF8": "1"}
    job = _Job([sys.executable, *sys.orig_argv[1:]], {"env": env}, own_group=False)
    signals: list[int] = []
    for number in (signal.SIGINT, *ENDINGS):
        signal.signal(number, lambda number, _: signals.append(number))
    while (code := job.process.poll()) is None:
        # The console tells the other process too, but that may be in a wait that can't hear it.
        if len(signals) > 1:
            job.kill()
            return 130
        time.sleep(0.1)
    return code - (1 << 32) if code >= 1 << 31 else code  # `sys.exit` takes a signed number


def lower_priority(pid: int) -> None:
    """Have a process take only the processor time that others leave."""
    with contextlib.suppress(psutil.Error):
        psutil.Process(pid).nice(
            getattr(psutil, "IDLE_PRIORITY_CLASS", 19)
        )  # the former on Windows


def is_running(pid: int) -> bool:
    """Whether a process of this host exists and hasn't ended. On Windows, `os.kill` can't ask."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.AccessDenied:
        return True
    except psutil.Error:
        return False


def birth_of(pid: int) -> str:
    """What tells a process of this host from a later one with its id; empty if it runs no more."""
    try:
        if not kind.LINUX:
            return repr(psutil.Process(pid).create_time()) if is_running(pid) else ""
        # psutil's time changes on Linux whenever the clock is set.
        state, *fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except (OSError, psutil.Error):
        return ""
    return "" if state in b"ZX" else fields[18].decode()


def files_in_use() -> list[str]:
    """The files that this process has mapped, or open for reading, as far as the system tells."""
    process = psutil.Process()
    paths: list[str] = []
    with contextlib.suppress(OSError, psutil.Error):
        if not kind.MACOS:
            paths += _mapped_files(process)
        if kind.LINUX:  # the others don't tell reading from writing
            paths += [file.path for file in process.open_files() if file.mode == "r"]
    return paths


def has_loaded_torch(process: psutil.Process) -> bool:
    """Whether another process uses torch. macOS doesn't tell, so there it is any large Python."""
    if kind.MACOS:
        return "python" in process.name().lower() and process.memory_info().rss > 150e6
    return any("torch_python." in path for path in _mapped_files(process))


def _mapped_files(process: psutil.Process) -> list[str]:
    if not kind.LINUX:
        return [mapping.path for mapping in process.memory_maps()]
    paths = dict.fromkeys(path for path, _ in linux_mappings(process.pid))
    return [path.removesuffix(" (deleted)") for path in paths]


def linux_mappings(pid: int) -> list[tuple[str, str]]:
    """A process's mappings that have a name, each with its rights, such as "rw-s"."""
    # psutil reads `smaps`, for which the kernel walks through all pages of the process.
    lines = Path(f"/proc/{pid}/maps").read_bytes().split(b"\n")
    rows = (line.split(maxsplit=5) for line in lines)
    return [(os.fsdecode(row[5]), row[1].decode()) for row in rows if len(row) == 6]


def use_idle_terminal() -> None:
    """Make the standard input a terminal at which nobody types, and no read waits.

    Scripts ask it for its size, as with `stty size`. `sys.stdin` is at its end. Not on Windows.
    """
    if sys.platform != "win32":
        import termios

        with contextlib.suppress(OSError, termios.error):
            _, terminal = os.openpty()  # the other end must stay open
            termios.tcsetwinsize(terminal, (24, 80))
            os.set_blocking(terminal, False)
            os.dup2(terminal, 0)
            sys.stdin = open(os.devnull, encoding="utf-8")  # noqa: SIM115


def parent_arguments() -> list[str]:
    """The command line of the process that started this one; empty where it can't be read."""
    try:
        return psutil.Process(os.getppid()).cmdline()
    except (OSError, psutil.Error):
        return []


def die_with_starter(how: signal.Signals) -> None:
    """On Linux, have the kernel send this process a signal when the one that started it is gone,
    in the middle of an import or of somebody's own code, too."""
    if prctl := kind.linux_function("prctl"):
        prctl(1, how)  # PR_SET_PDEATHSIG


def load_average() -> float:
    """Processes that have wanted a core in the last minute; 0 on Windows, which doesn't count."""
    return 0.0 if kind.WINDOWS else os.getloadavg()[0]


def _kill_all(processes: Iterable[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.kill()


def _descendants(pid: int) -> list[psutil.Process]:
    try:
        return psutil.Process(pid).children(recursive=True)
    except psutil.Error:
        return []


_GUARD = """
import contextlib, os, signal, sys, time
leader = int(sys.stdin.readline() or sys.exit())
sys.stdin.read()
descendants = []
with contextlib.suppress(Exception):
    import psutil
    descendants = psutil.Process(leader).children(recursive=True)
with contextlib.suppress(OSError):
    os.killpg(leader, signal.SIGKILL)
for process in descendants:
    with contextlib.suppress(psutil.Error):
        process.kill()
time.sleep(0.5)  # until they write no more
from thinwire._base.system.scratch import remove_abandoned
remove_abandoned()
"""


class _Session:
    """Linux and macOS: a session, and a guard that kills it when the launcher's pipe closes.

    Linux's signal at a parent's death would reach only the first process, and macOS has none. The
    guard then also removes the launcher's temporary folders.
    """

    def __init__(self, command: Sequence[str], options: dict[str, Any]):
        self._guard = subprocess.Popen(
            [sys.executable, "-P", "-c", _GUARD],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            start_new_session=True,
        )
        assert self._guard.stdin is not None
        try:
            self.process = subprocess.Popen(command, start_new_session=True, **options)
        except BaseException:
            self._guard.communicate()
            raise
        self._guard.stdin.write(b"%d\n" % self.process.pid)
        in_forked_children(self._guard.stdin.close)  # or a loader's worker would hold the pipe open
        self._descendants: list[psutil.Process] = []
        self.signalled: list[int] = []

    def pass_on(self, number: signal.Signals) -> None:
        if self.process.poll() is not None:
            return
        self._descendants = _descendants(self.process.pid)
        for process in self._descendants:
            with contextlib.suppress(OSError):
                if os.getpgid(process.pid) == self.process.pid:
                    self.signalled.append(process.pid)
        with contextlib.suppress(OSError):
            os.killpg(self.process.pid, number)

    def ask(self) -> bool:
        # Those with sessions of their own, as torchrun's workers, are found only below a parent.
        self._descendants = _descendants(self.process.pid)
        self.process.terminate()
        return True

    def kill(self) -> None:
        if self.process.poll() is None:
            self._descendants += _descendants(self.process.pid)
        with contextlib.suppress(OSError):
            os.killpg(self.process.pid, signal.SIGKILL)
        _kill_all(self._descendants)
        self._guard.kill()
        self._guard.communicate()


class _Job:
    """Windows: a job object, whose processes the system kills when its last handle closes."""

    _SUSPENDED, _NEW_GROUP = 0x4, 0x200
    _EXTENDED_LIMITS, _KILL_ON_CLOSE, _CTRL_BREAK = 9, 0x2000, 1

    def __init__(self, command: Sequence[str], options: dict[str, Any], own_group: bool = True):
        self.signalled: list[int] = []
        self._kernel = vars(ctypes)["WinDLL"]("kernel32", use_last_error=True)
        self._kernel.CreateJobObjectW.restype = ctypes.c_void_p
        self._handle = ctypes.c_void_p(self._checked(self._kernel.CreateJobObjectW(None, None)))
        # JOBOBJECT_EXTENDED_LIMIT_INFORMATION of 64 bits: its flags follow two times of 8 bytes.
        limits = (ctypes.c_uint32 * 36)(0, 0, 0, 0, self._KILL_ON_CLOSE)
        try:
            self._checked(
                self._kernel.SetInformationJobObject(
                    self._handle, self._EXTENDED_LIMITS, limits, ctypes.sizeof(limits)
                )
            )
            # Suspended: an environment's python.exe at once starts another, which would be outside.
            flags = self._SUSPENDED | (self._NEW_GROUP if own_group else 0)
            self.process = subprocess.Popen(command, creationflags=flags, **options)
        except BaseException:
            self._kernel.CloseHandle(self._handle)
            raise
        child = ctypes.c_void_p(int(vars(self.process)["_handle"]))
        try:
            self._checked(self._kernel.AssignProcessToJobObject(self._handle, child))
            psutil.Process(self.process.pid).resume()
        except BaseException:
            self.process.kill()
            self.kill()
            raise

    def pass_on(self, _: signal.Signals) -> None:
        if self.process.poll() is None and not self.ask():
            self.process.kill()

    def ask(self) -> bool:
        """False without a console, for then nothing can be asked."""
        return bool(self._kernel.GenerateConsoleCtrlEvent(self._CTRL_BREAK, self.process.pid))

    def kill(self) -> None:
        self._kernel.TerminateJobObject(self._handle, 1)
        self._kernel.CloseHandle(self._handle)

    @staticmethod
    def _checked(result: int | None) -> int:
        if not result:
            raise vars(ctypes)["WinError"](vars(ctypes)["get_last_error"]())
        return result

"""Runs a command on Linux, reads its output, and stops or ends it with all its descendants."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import psutil

_IN_NEW_GROUP = functools.partial(subprocess.Popen, process_group=0)


@dataclass(frozen=True, kw_only=True)
class Launch:
    """How a process is started.

    Args:
        log: The file that gets its output, with the time of each line.
        has_terminal: Whether its input is a terminal. Some scripts ask that for its width.
        popen: Takes the place of `subprocess.Popen`, as on a lab's host. It must start a new
            process group.
    """

    words: Sequence[str]
    folder: Path
    env: Mapping[str, str]
    log: Path
    has_terminal: bool = False
    popen: Callable[..., subprocess.Popen[str]] = _IN_NEW_GROUP

    def with_variables(self, **variables: str) -> Launch:
        return replace(self, env={**self.env, **variables})


@dataclass
class Run:
    """What a process has done.

    Attributes:
        began: The time of its start, by its own clock.
        seconds: The time from its start to its end.
        code: Its exit code, or None while it runs.
        lines: Each line of its output, after the seconds from the start to that line.
        report: The content of share.json, once the caller has read that.
    """

    launch: Launch
    began: float
    seconds: float = 0.0
    code: int | None = None
    lines: list[tuple[float, str]] = field(default_factory=list)
    report: dict[str, Any] = field(default_factory=dict)

    @property
    def output(self) -> str:
        """The lines with their times."""
        return "\n".join(f"{seconds:7.2f} {line}" for seconds, line in self.lines)

    def find(self, pattern: str) -> list[tuple[float, str]]:
        """The time and the pattern's first group, for each line that matches."""
        matches = ((seconds, re.search(pattern, line)) for seconds, line in self.lines)
        return [(seconds, match[1]) for seconds, match in matches if match]


class Process:
    """A running command, whose `run` is filled by two threads. `close` ends what is left of it."""

    def __init__(self, launch: Launch, clock: Callable[[], float] = time.monotonic):
        self._clock = clock
        self._terminal = _open_terminal() if launch.has_terminal else ()
        self._seen = set(psutil.pids())
        self.run = Run(launch, clock())
        self.ended = threading.Event()
        self._popen = launch.popen(
            list(launch.words),
            cwd=launch.folder,
            env=launch.env,
            stdin=self._terminal[1] if self._terminal else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        )
        self.pid = self._popen.pid
        self._tree = {self.pid: psutil.Process(self.pid)}
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        threading.Thread(target=self._wait, daemon=True).start()

    def stop(self) -> None:
        """Stop the process and its descendants, also those in other sessions."""
        _send(signal.SIGSTOP, self._tree.values())
        while newcomers := self._find_newcomers():  # each may have forked before it was stopped
            _send(signal.SIGSTOP, newcomers)

    def resume(self, leader: int) -> None:
        """Let all go on. The process with the id `leader` does so on the first core."""
        if leader in self._tree:
            _wake_on_first_core(self._tree[leader])
        _send(signal.SIGCONT, self._tree.values())

    def close(self) -> None:
        """Kill all descendants, which must not compute beside the next run."""
        self.stop()
        _send(signal.SIGKILL, self._tree.values())
        self.ended.wait()
        self._reader.join(5)  # a daemon that has left the tree may hold the pipe
        for descriptor in self._terminal:
            os.close(descriptor)

    def _find_newcomers(self) -> list[psutil.Process]:
        """Only new process ids are looked at, since reading all would take milliseconds."""
        present = set(psutil.pids())
        newcomers = []
        for pid in present - self._seen:
            with contextlib.suppress(psutil.NoSuchProcess, ProcessLookupError):
                if pid not in self._tree and self._is_descendant(pid):
                    newcomers.append(psutil.Process(pid))
        if not newcomers:  # or else the others may be children of these
            self._seen = present
        # The first id stays, as it is also that of the process group.
        self._tree = {
            process.pid: process
            for process in (*self._tree.values(), *newcomers)
            if process.pid in present or process.pid == self.pid
        }
        return newcomers

    def _is_descendant(self, pid: int) -> bool:
        return os.getpgid(pid) in self._tree or psutil.Process(pid).ppid() in self._tree

    def _read(self) -> None:
        assert self._popen.stdout
        with self._popen.stdout as pipe, self.run.launch.log.open("w", 1, "utf-8") as log:
            for line in pipe:
                seconds = self._clock() - self.run.began
                self.run.lines.append((seconds, line.rstrip()))
                log.write(f"{seconds:7.2f} {line}")

    def _wait(self) -> None:
        code = self._popen.wait()
        self.run.seconds = self._clock() - self.run.began
        self.run.code = code
        self.ended.set()


def _send(number: int, processes: Iterable[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def _wake_on_first_core(process: psutil.Process) -> None:
    """It is pinned only for the moment of waking, or its children would inherit one core."""
    cores = os.sched_getaffinity(0)
    with (
        contextlib.suppress(psutil.NoSuchProcess, ProcessLookupError),
        contextlib.ExitStack() as stack,
    ):
        stack.callback(os.sched_setaffinity, 0, cores)
        os.sched_setaffinity(0, {max(cores)})  # so that it can't hold this thread up meanwhile
        stack.callback(os.sched_setaffinity, process.pid, process.cpu_affinity())
        process.cpu_affinity([min(cores)])
        process.resume()


def _open_terminal() -> tuple[int, int]:
    import termios

    keyboard, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (24, 100))
    return keyboard, terminal

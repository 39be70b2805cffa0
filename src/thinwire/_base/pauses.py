"""The clock that leaves out the pauses of a run, and its place in Python's `time`.

A pause may outlast any deadline, and must count in no speed. Deadlines and timers lie all over
thinwire, torch's loaders and the script. So a process that is paused gets other functions for
`time.monotonic` and `time.perf_counter`, and no other code needs to know of pauses. Linux treats
a PC's sleep in the same way. `time.time` stays true.

A process learns of a pause in one of two ways. One that handles Ctrl-Z calls `stop` and `go_on`
itself. One that a launcher stops reads a `Counter`, which the launcher has raised before it lets
the process go on. Either way, no thread ever sees the time jump.
"""

from __future__ import annotations

import contextlib
import functools
import mmap
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from thinwire._base.patching import patch, substitute

_VARIABLE = "THINWIRE_PAUSES"

_system_ns = time.perf_counter_ns
_MONOTONIC_AHEAD = time.monotonic_ns() - _system_ns()
"""The two clocks begin at different moments on Windows."""

_own: tuple[int, int | None] = (0, None)
"""The nanoseconds of this process's own pauses, and the system's time at which the present one has
begun. They are one value, since other threads read them."""

_by_launcher: Sequence[int] = (0,)
"""Holds the nanoseconds for which a launcher has stopped this process."""


# These four ignore arguments. Unlike a built-in function, one that a class keeps would get `self`.


def perf_counter_ns(*_: object) -> int:
    """As that of `time`, without the pauses."""
    while True:
        own = _own
        stopped = _by_launcher[0]
        now = own[1] or _system_ns()
        if own is _own and stopped == _by_launcher[0]:  # or a pause lies between these lines
            return now - own[0] - stopped


def perf_counter(*_: object) -> float:
    """As that of `time`, without the pauses."""
    return perf_counter_ns() / 1e9


def monotonic_ns(*_: object) -> int:
    """As that of `time`, without the pauses."""
    return perf_counter_ns() + _MONOTONIC_AHEAD


def monotonic(*_: object) -> float:
    """As that of `time`, without the pauses."""
    return (perf_counter_ns() + _MONOTONIC_AHEAD) / 1e9


def system_seconds() -> float:
    """The time with the pauses."""
    return _system_ns() / 1e9


def paused_seconds() -> float:
    """The length of all pauses that are over."""
    return (_own[0] + _by_launcher[0]) / 1e9


def stop() -> None:
    """Have this process's clock stand still. No deadline passes until `go_on`."""
    global _own
    _replace_clocks()
    _own = _own[0], _own[1] or _system_ns()


def go_on() -> float:
    """Have the clock run again. Returns the seconds for which it has stood still."""
    global _own
    before, began = _own
    length = _system_ns() - began if began else 0
    _own = before + length, None
    return length / 1e9


class Counter:
    """A launcher's end of the file that tells its processes how long they have been stopped.

    Attributes:
        variables: What those processes need in their environment. They call `follow_launcher`.
    """

    def __init__(self, path: Path):
        self._path = path
        self._total = 0
        self.variables = {_VARIABLE: ""}
        with contextlib.suppress(OSError):  # a full disk, whose error others tell
            path.write_bytes(bytes(8))
            self.variables = {_VARIABLE: str(path)}

    def add(self, seconds: float) -> None:
        """Count a pause. Call it while the processes are still stopped."""
        self._total += int(seconds * 1e9)
        with contextlib.suppress(OSError, ValueError), _mapped(self._path) as memory:
            memory[:] = self._total.to_bytes(8, sys.byteorder)


def follow_launcher() -> None:
    """From now on, leave out the times for which a launcher stops this process, if it has one."""
    global _by_launcher, _own
    if not isinstance(_by_launcher, tuple) or not (path := os.environ.get(_VARIABLE)):
        return
    with contextlib.suppress(OSError, ValueError):  # the launcher has ended
        numbers = memoryview(_mapped(path)).cast("q")
        _own = _own[0] - numbers[0], _own[1]  # an earlier pause must not turn the clock back
        _by_launcher = numbers
        _replace_clocks()


def _mapped(path: str | Path) -> mmap.mmap:
    with open(path, "r+b") as file:
        return mmap.mmap(file.fileno(), 8)


@functools.cache
def _replace_clocks() -> None:
    substitute("time.monotonic", monotonic)
    substitute("time.monotonic_ns", monotonic_ns)
    substitute("time.perf_counter", perf_counter)
    substitute("time.perf_counter_ns", perf_counter_ns)
    # These two have imported `time.monotonic` by name. A loader with `pin_memory` waits in a queue.
    substitute("queue.time", monotonic)
    substitute("threading._time", monotonic)
    patch("threading.Event.wait", _wait)


def _wait(plain: Callable[..., bool], event: threading.Event, timeout: float | None = None) -> bool:
    """The system times the wait for an event, and so a `Timer`. Wait on for what a pause took."""
    if timeout is None:
        return plain(event)
    until = monotonic() + timeout
    while not plain(event, timeout):
        if (timeout := until - monotonic()) <= 0:
            return False
    return True

"""Timing on a machine that other programs use too.

Linux counts how long each thread waited for a core. Subtracting that gives a single thread's time
on an idle machine. Several threads also wait for each other, so they can only be measured again.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

Clock = Callable[[], float]

_THREADS = Path("/proc/self/task")
_SCHEDSTAT = "/proc/thread-self/schedstat"
_SAMPLE = 0.25


@contextlib.contextmanager
def clock_of(alone: bool) -> Iterator[Clock]:
    """The calling thread's clock. If it computes `alone`, waits for a core are subtracted."""
    if not alone or not os.path.exists(_SCHEDSTAT):
        yield time.perf_counter
        return
    with open(_SCHEDSTAT, "rb", buffering=0) as counts:
        place = counts.fileno()
        yield lambda: time.perf_counter() - int(os.pread(place, 64, 0).split()[1]) / 1e9


def waited_for_cores() -> float:
    """Seconds that this process's threads have waited for a core."""
    total = 0
    for thread in _THREADS.glob("*/schedstat"):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            total += int(thread.read_text("utf-8").split()[1])
    return total / 1e9


def wait_for_cores(count: int, seconds: float) -> bool:
    """Wait until `count` cores are idle. False at the timeout."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        before = _idle()
        time.sleep(_SAMPLE)
        if (_idle() - before) / _SAMPLE > count - 0.5:
            return True
    return False


def _idle() -> float:
    times = psutil.cpu_times()
    return times.idle + getattr(times, "iowait", 0.0)

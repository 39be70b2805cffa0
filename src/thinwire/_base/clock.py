"""The clock of real trainings. It stands still while thinwire does what it needs to do only once.

A first run compiles kernels for up to a minute, often in the middle of a step. That time would pass
for the step's work. The summary would then credit it to a lone host, `auto` would take the link for
fast, and the rank would get a small share. So all of these read this clock, through `Comm.now` and
the phases. Deadlines don't: they use that of `time`. Both leave out pauses (`pauses.py`).
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator

from thinwire._base.pauses import perf_counter_ns

_state: tuple[int, int | None] = (0, None)
"""The nanoseconds left out so far, and the system's time at which the clock has stopped, if it has.
They are one value, since other threads read them."""


def now_ns() -> int:
    """Nanoseconds since an arbitrary moment."""
    left_out, stopped_at = _state
    # Windows' `monotonic` moves in steps of 16 ms.
    return (perf_counter_ns() if stopped_at is None else stopped_at) - left_out


def now() -> float:
    """Seconds since the same moment."""
    return now_ns() / 1e9


def setup_seconds() -> float:
    """The time for which the clock has stood still."""
    return _state[0] / 1e9


@contextlib.contextmanager
def setting_up() -> Iterator[None]:
    """Within, the clock stands still. In any thread but the main one it runs on, because the
    training takes steps meanwhile."""
    global _state
    left_out, stopped_at = _state
    if stopped_at is not None or threading.current_thread() is not threading.main_thread():
        yield
        return
    stopped_at = perf_counter_ns()
    _state = left_out, stopped_at
    try:
        yield
    finally:
        _state = left_out + perf_counter_ns() - stopped_at, None

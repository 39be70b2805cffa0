"""Being told to end, once: by Ctrl-C, or by a launcher's SIGTERM."""

from __future__ import annotations

import contextlib
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from types import FrameType
from typing import Any

from thinwire._base.system.signals import TERMINATE

_Handler = Callable[[int, FrameType | None], object]


def interrupted_once() -> contextlib.AbstractContextManager[None]:
    """Within, the first SIGINT or SIGTERM raises KeyboardInterrupt, and the next ones do nothing.

    At Ctrl-C the terminal and the launcher may each send one: the second is not to cut short what
    the first has set off, so that must end by itself. Outside the main thread nothing changes.
    """
    numbers = (signal.SIGINT, TERMINATE)

    def stop(_number: int, _frame: FrameType | None) -> None:
        for number in numbers:
            signal.signal(number, signal.SIG_IGN)
        raise KeyboardInterrupt

    return handling(dict.fromkeys(numbers, stop))


@contextlib.contextmanager
def handling(handlers: Mapping[signal.Signals, Any]) -> Iterator[None]:
    """Within, signals have these handlers. Outside the main thread nothing changes.

    What a handler raises goes through `raise_beside_locks`.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = {
        each: signal.signal(each, _sparing_locks(handler) if callable(handler) else handler)
        for each, handler in handlers.items()
    }
    try:
        yield
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)


def raise_beside_locks(error: BaseException, frame: FrameType | None) -> None:
    """Raise for a signal's handler: at once, or as soon as `frame` has taken or released its lock.

    Conditions, and the events and queues made of them, do that in Python. An exception in between
    leaves the lock held for good, or becomes "RuntimeError: release unlocked lock".
    """
    if not _changes_a_lock(frame):
        raise error

    def at_each_call(frame: FrameType, _event: str, _argument: object) -> None:
        if frame.f_globals is not globals() and not _changes_a_lock(frame):
            raise error  # which also ends this profiler

    sys.setprofile(at_each_call)


def _changes_a_lock(frame: FrameType | None) -> bool:
    if frame is None or frame.f_globals is not vars(threading):
        return False
    if "gotit" in frame.f_code.co_varnames:  # Condition.wait, which is safe once that is set
        return "gotit" not in frame.f_locals
    return frame.f_code.co_qualname.startswith("Condition._")


def _sparing_locks(handler: _Handler) -> _Handler:
    def handle(number: int, frame: FrameType | None) -> None:
        try:
            handler(number, frame)
        except BaseException as error:
            raise_beside_locks(error, frame)

    return handle

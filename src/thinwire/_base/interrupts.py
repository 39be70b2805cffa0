"""Being told to end, once: by Ctrl-C, or by a launcher's SIGTERM."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator
from types import FrameType

__all__ = ["interrupted_once"]


@contextlib.contextmanager
def interrupted_once() -> Iterator[None]:
    """Within, the first SIGINT or SIGTERM raises KeyboardInterrupt, and the next ones do nothing.

    At Ctrl-C the terminal and the launcher may each send one: the second is not to cut short what
    the first has set off, so that must end by itself. Outside the main thread nothing changes.
    """
    numbers = (signal.SIGINT, signal.SIGTERM)

    def stop(_number: int, _frame: FrameType | None) -> None:
        for number in numbers:
            signal.signal(number, signal.SIG_IGN)
        raise KeyboardInterrupt

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = [signal.signal(number, stop) for number in numbers]
    try:
        yield
    finally:
        for number, handler in zip(numbers, before, strict=True):
            signal.signal(number, handler)

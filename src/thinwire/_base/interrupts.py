"""Being told to end, once: by Ctrl-C, or by a launcher's SIGTERM."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any

from thinwire._base.system.signals import TERMINATE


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
    """Within, signals have these handlers. Outside the main thread nothing changes."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = {each: signal.signal(each, handler) for each, handler in handlers.items()}
    try:
        yield
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)

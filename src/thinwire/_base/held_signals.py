"""Holds Ctrl-C and SIGTERM back while a script saves, so that its file is whole.

A script that has opened its checkpoint for writing has already lost the former one. Its handlers
are replaced only for the time of the save, since scripts and frameworks look at them.
"""

from __future__ import annotations

import _thread
import contextlib
import signal
import threading
import time
from collections.abc import Iterator
from types import FrameType
from typing import Any

from thinwire._base.system.signals import TERMINATE


class HeldSignals:
    """The signals that have come during a save. Only the main thread gets any.

    Attributes:
        caught: Those that the script has yet to get.
    """

    def __init__(self) -> None:
        self.caught: list[int] = []
        self._handlers: dict[int, Any] = {}
        self._depth = 0
        self._until = 0.0
        self._timer: threading.Timer | None = None

    def handler_of(self, number: int) -> Any:
        """As `signal.getsignal`, but the script's own handler also during a save."""
        return self._handlers.get(number, signal.getsignal(number))

    @contextlib.contextmanager
    def holding(self, linger: float = 0.0) -> Iterator[None]:
        """Within, signals are only noted. They are delivered when the outermost block ends.

        Args:
            linger: Seconds for which a signal that has come is held beyond this block, because a
                further block is likely to follow.
        """
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        self._depth += 1
        try:
            self._replace_handlers()
            yield
        finally:
            self._depth -= 1
            if self.caught and linger:
                self._deliver_in(linger)
            else:
                self.deliver()

    def deliver(self) -> None:
        """Give the script its handlers back, and the signals. So this may raise anything."""
        if self._depth or not self._handlers:
            return
        if threading.current_thread() is not threading.main_thread():
            return
        if self._timer is not None:
            self._timer.cancel()
        self._until = 0.0
        handlers, self._handlers = self._handlers, {}
        for number, handler in handlers.items():
            if signal.getsignal(number) == self._note:  # or the script has set another meanwhile
                signal.signal(number, handler)
        caught, self.caught = self.caught, []
        for number in caught:
            signal.raise_signal(number)

    def _replace_handlers(self) -> None:
        for number in (signal.SIGINT, TERMINATE):
            handler = signal.getsignal(number)
            # None is a handler that wasn't set from Python, and couldn't be set again.
            if handler not in (None, signal.SIG_IGN, self._note):
                self._handlers[number] = handler
                signal.signal(number, self._note)

    def _deliver_in(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._until = time.monotonic() + 0.9 * seconds  # clocks may be coarser than timers
        self._timer = threading.Timer(seconds, _thread.interrupt_main, self.caught[:1])
        self._timer.daemon = True
        self._timer.start()

    def _note(self, number: int, _: FrameType | None) -> None:
        # A terminal and a launcher may each send the signal.
        if number not in self.caught:
            self.caught.append(number)
        if time.monotonic() >= self._until:
            self.deliver()


held_signals = HeldSignals()

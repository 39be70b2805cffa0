"""Passes what a pool's processes print to the process that draws the live display.

That display is redrawn in place, so a line from another process would tear it.
"""

from __future__ import annotations

import sys
from multiprocessing.queues import SimpleQueue
from typing import Any


class Relay:
    """Carries text through a queue, which the pool's processes inherit."""

    def __init__(self, queue: SimpleQueue[tuple[str, str]]):
        self._queue = queue
        self._notices: set[str] = set()

    def take_terminal(self) -> None:
        """In a process of the pool: send what it would write to a terminal."""
        for name in ("stdout", "stderr"):
            stream = getattr(sys, name)
            if stream is not None and stream.isatty():
                setattr(sys, name, _Sending(stream, name, self._queue))

    def show(self) -> None:
        """In the main process: print what has come, and each of thinwire's notices only once."""
        while not self._queue.empty():
            name, text = self._queue.get()
            if text not in self._notices:
                getattr(sys, name).write(text)
            if text.startswith("thinwire: "):
                self._notices.add(text)


class _Sending:
    """A text stream that writes to a queue."""

    def __init__(self, stream: Any, name: str, queue: SimpleQueue[tuple[str, str]]):
        self._stream = stream
        self._name = name
        self._queue = queue

    def write(self, text: str) -> int:
        self._queue.put((self._name, text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

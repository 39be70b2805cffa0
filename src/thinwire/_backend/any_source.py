"""A receive that doesn't name its sender."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta

import torch.distributed as dist

from thinwire.errors import DeadlineError

_LONGEST_PAUSE = 0.01


class FromAnySource(dist.Work):
    """Each sender's messages are numbered apart, so no one wait covers them. This asks for each in
    turn, and only when somebody wants the outcome.

    Args:
        take: receives a message that has come, and returns its sender. Otherwise it returns None.
        timeout: the group's, in seconds.
    """

    def __init__(self, take: Callable[[], int | None], timeout: float):
        super().__init__()
        self._take = take
        self._timeout = timeout
        self._source: int | None = None

    def is_completed(self) -> bool:
        """Whether `wait` would not block."""
        if self._source is None:
            self._source = self._take()
        return self._source is not None

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until some rank's message is in the output."""
        limit = timeout.total_seconds() if timeout else self._timeout
        began = time.monotonic()
        while not self.is_completed():
            waited = time.monotonic() - began
            if waited > limit:
                raise DeadlineError(f"recv waited {limit:g} s for a message from any rank")
            time.sleep(min(waited / 4, _LONGEST_PAUSE))
        return True

    def _source_rank(self) -> int:
        self.wait()
        assert self._source is not None
        return self._source

    def source_rank(self) -> int:
        """The sender's rank in the group. Blocks."""
        return self._source_rank()

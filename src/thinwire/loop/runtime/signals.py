"""A training that is told to stop saves first, on all ranks at one step.

SIGTERM may come to one rank only, or to each at another moment of a step. Nothing is said while
none has come, so that a step costs no message. Then rank 0 asks each how many calls of `save` it
has begun, and names one that lies two calls ahead of the furthest; nobody begins a call so far on
before it knows which. A task answers, for a rank may be blocked in an exchange.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import threading
import time
from typing import Any

from thinwire._base.observing import tell
from thinwire.errors import ThinwireError
from thinwire.loop.runtime.control import packed, unpacked
from thinwire.wire._stop import defer_sigterm
from thinwire.wire.base import ANY, Comm

EXIT_CODE = 128 + signal.SIGTERM
"""As of a program that SIGTERM has ended: a scheduler starts it again."""

WITHIN = 25.0
"""Seconds after SIGTERM: launchers and schedulers kill after 30."""

_AHEAD = 2
_WORD = "word"
_START = 60.0
"""Seconds that a task may take to begin."""


class Stopped(SystemExit):
    """Ends a process that was told to, after it has saved."""

    def __init__(self, steps: int, saved: str):
        super().__init__(f"told to stop (SIGTERM) after step {steps}, which {saved}")
        self.code = EXIT_CODE


class Stopping:
    """Finds the call of `save` at which a run that was told to stop ends.

    A handler of the script's own is left alone: then nothing happens here at the signal.

    Args:
        comm: this rank's endpoint.
        within: seconds after the signal in which the process ends, saved or not.
    """

    def __init__(self, comm: Comm, within: float):
        self._within = within
        self._rank, self._size = comm.rank, comm.size
        self._comm: Comm | None = None
        self._lock = threading.Lock()
        self._listening = threading.Event()
        self._decided = threading.Event()
        self._calls = 0
        self._limit = math.inf
        self._last = 0
        self._heard: dict[int, int] = {}
        self._told = self._asked = False
        if self._size > 1:
            comm.start(self._listen, "told to stop")
        defer_sigterm(self._handle)

    def _handle(self) -> None:
        if not self._told:
            self._told = True
            # A thread: the program may be blocked for longer, in code that minds no signal.
            threading.Thread(target=self._end_in_time, daemon=True).start()

    def _end_in_time(self) -> None:
        time.sleep(self._within)
        tell(
            f"rank {self._rank} received SIGTERM {self._within:g} s ago and exits now, saved or "
            "not; earlier checkpoints stay"
        )
        os._exit(EXIT_CODE)

    # The agreement.

    def due(self) -> bool:
        """Whether all ranks save now and end; all call, equally often. Blocks only after a
        signal."""
        with self._lock:
            self._calls += 1
            calls = self._calls
        if self._told and not self._asked:
            self._asked = True
            self._ask()
        if calls >= self._limit:
            self._decided.wait(self._within)
        return calls == self._last

    def _ask(self) -> None:
        if self._size == 1:
            self._last = self._calls
        elif self._rank:
            # Else quick steps would run on, perhaps to the end, until rank 0 has heard of it.
            with self._lock:
                self._limit = min(self._limit, self._calls + 1)
            self._tell(0, "asks")
        else:
            self._hold()

    def _tell(self, rank: int, *word: Any) -> None:
        if not self._listening.wait(_START) or self._comm is None:
            return
        self._comm.post(rank, packed(word), _WORD)

    def _hold(self) -> None:
        """Rank 0: ask all how far they are, once."""
        with self._lock:
            if self._heard:
                return
            self._heard[0] = self._calls
            self._limit = self._calls + _AHEAD
        for rank in range(1, self._size):
            self._tell(rank, "how far")

    def _listen(self, comm: Comm) -> None:
        """Answer, until all others have left."""
        self._comm = comm
        self._listening.set()
        others = self._size - 1
        while others:
            arrival = comm.wait(ANY, _WORD, math.inf)
            what, *number = unpacked(arrival.packet)
            if what == "leaves":
                others -= 1
            elif what == "asks":
                self._hold()
            elif what == "how far":
                with self._lock:
                    calls = self._calls
                    self._limit = min(self._limit, calls + _AHEAD)
                self._tell(0, "so far", calls)
            elif what == "so far":
                self._heard[arrival.src] = number[0]
                if len(self._heard) == self._size:
                    last = max(self._heard.values()) + _AHEAD
                    for rank in range(1, self._size):
                        self._tell(rank, "until", last)
                    self._decide(last)
            else:
                self._decide(number[0])

    def _decide(self, last: int) -> None:
        self._last = last
        self._decided.set()

    def leave(self) -> None:
        """The loop has ended."""
        with contextlib.suppress(ThinwireError):  # of a run that has failed
            for rank in range(self._size):
                if rank != self._rank:
                    self._tell(rank, "leaves")

"""Finds the rank whose script keeps this one waiting, as one does that hangs.

The rank that a wait is for may itself be waiting, or be sending over a slow link. So each process
tells by its heartbeat for how long its script has done nothing for the others. Only the launchers
of `run --hosts` know the hosts' names and the cure, so they say the line.
"""

from __future__ import annotations

import sys
import threading
import traceback
from collections.abc import Callable
from typing import NamedTuple

from thinwire.wire._waiting import is_waiting

STALL = 20.0
"""Seconds after which such a wait is reported. Ranks often wait for less while one saves."""


class Stall(NamedTuple):
    """A rank that keeps this one waiting.

    Attributes:
        rank: That rank.
        seconds: For how long it has done so.
        line: The place in its script, if that has stood still there; else "".
        in_collective: Whether this rank waits in a collective of the script's own.
    """

    rank: int
    seconds: float
    line: str
    in_collective: bool


on_stall: list[Callable[[list[Stall]], None]] = []
"""Called by the heartbeat for as long as it lasts, and must not block. While this list has an
entry, the wire's own warnings of long waits are only for the log."""


class ScriptClock:
    """Times what a process's script does, by a look at each heartbeat.

    Attributes:
        waiting: The seconds for which it has waited for other ranks, at one step.
        absent: The seconds in which it has neither waited, nor taken a step, nor sent anything.
    """

    def __init__(self) -> None:
        self.waiting = 0.0
        self.absent = 0.0
        self._last: tuple[bool, int, int] | None = None

    def look(self, elapsed: float, waits: bool, steps: int, sent: int) -> None:
        """Note the script's state, so many seconds after the last look.

        Args:
            elapsed: Those seconds.
            waits: Whether it waits for other ranks.
            steps: Changes with each step.
            sent: Changes with each message.
        """
        now = (waits, steps, 0 if waits else sent)
        seconds = self.waiting + self.absent + elapsed if now == self._last else 0.0
        self._last = now
        self.waiting = seconds if waits else 0.0
        self.absent = 0.0 if waits else seconds


def main_thread_waits() -> bool:
    """Whether the script is inside an exchange, which may also be one of torch's."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    return frame is not None and is_waiting([x for x, _ in traceback.walk_stack(frame)][::-1])

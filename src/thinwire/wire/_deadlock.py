"""Ends a run whose ranks wait for each other in different collectives, and names the places.

The heartbeat already tells how long a rank has waited on the wire while nothing moved. A rank
that waits for torch.distributed looks busy there. So each heartbeat also carries the position of
the script: how long its stack has stood still, and how many operations each of torch's groups has
begun. A rank that stands still after an operation which a rank on the wire has not begun waits
for that rank. Counting is needed because NCCL returns at once, and its caller blocks later.

Only the heartbeat looks, so a training step pays nothing.
"""

from __future__ import annotations

import contextlib
import linecache
import os
import sys
from collections.abc import Mapping
from types import FrameType
from typing import NamedTuple

import msgspec

from thinwire._base.fibers import stack_reader
from thinwire._base.observing import tell
from thinwire.errors import DeadlockError
from thinwire.wire._waiting import is_in_wire

STANDSTILL = 20.0
"""Seconds for which all ranks must have stood still, each of them hearing all others."""

_GRACE = 10.0
"""Seconds in which a script must notice the failure, before its process is ended."""

_C10D = "torch.distributed.distributed_c10d"
_LIBRARIES = ("torch.", "thinwire.", "accelerate.", "lightning.fabric.", "contextlib", "threading")
"""Their lines are not named, because they only pass a script's call on."""

_LISTED = 8


class ScriptDeadlockError(DeadlockError):
    """The heartbeat has found that no rank's script can go on."""


class Position(msgspec.Struct, array_like=True):
    """Where a script has stood still for `STANDSTILL` seconds.

    Attributes:
        line: the script's file, line number and text.
        begun: the number of operations that each of torch's groups has begun, by the group's name.
        awaited: the groups for which the script may be waiting there.
    """

    line: str
    begun: dict[str, int]
    awaited: list[str]


class Report(NamedTuple):
    """A rank's step, the seconds for which it has waited on a still wire, and its position."""

    step: int
    idle: float
    position: Position | None


class ScriptWatch:
    """Looks at the calling thread from the heartbeat."""

    def __init__(self) -> None:
        self._stack = stack_reader()
        self._last: object = None
        self._since = 0.0
        self._failed_at: float | None = None

    def position(self, now: float, step: int, hears_all: bool) -> Position | None:
        """Return the script's position, or None if it hasn't stood still for long."""
        frames = self._stack()
        # A wait on the wire wakes up now and then, so its own frames don't count.
        outside = [frame for frame in frames if not is_in_wire(frame)]
        current = step, [(frame.f_code, frame.f_lasti) for frame in outside]
        if current != self._last or not hears_all:
            self._last, self._since = current, now
        if now - self._since < STANDSTILL or not frames:
            return None
        return Position(_line(frames), *_torch_groups(frames))

    def end_process(self, now: float, text: str) -> None:
        """The run has failed of this deadlock. Nothing wakes a script that waits for NCCL."""
        if self._failed_at is None:
            self._failed_at = now
        elif now - self._failed_at > _GRACE and self._since < self._failed_at:
            tell(f"error: {text}")
            os._exit(1)


def find_deadlock(reports: Mapping[int, Report]) -> str:
    """Return the message for ranks of which none can go on, or "" if one can.

    >>> exchanging = Report(8, 30.0, Position("a.py:5", {"0": 2}, []))
    >>> def reducing(count):
    ...     return Report(7, 0.0, Position("a.py:9", {"0": count}, ["0"]))
    >>> find_deadlock({0: exchanging, 1: reducing(2)})  # the operation is under way
    ''
    >>> print(*find_deadlock({0: exchanging, 1: reducing(3)}).splitlines()[1:3], sep="\\n")
      rank 0 waits in thinwire in step 8, at a.py:5
      rank 1 waits in torch.distributed in step 7, at a.py:9
    """
    on_wire = [x.position for x in reports.values() if x.position and x.idle >= STANDSTILL]
    lines = []
    for rank, (step, idle, position) in sorted(reports.items()):
        if position is None:
            return ""
        if idle < STANDSTILL and not any(_is_ahead(position, other) for other in on_wire):
            return ""
        library = "thinwire" if idle >= STANDSTILL else "torch.distributed"
        lines.append(f"  rank {rank} waits in {library} in step {step}, at {position.line}")
    return "\n".join([
        "the ranks wait for each other in different collectives:",
        *lines[:_LISTED], *["  ..."] * (len(lines) > _LISTED),
        "All ranks must make the same collective calls in the same order. Look for a condition "
        "that holds on some ranks only",
    ])  # fmt: skip


def _is_ahead(position: Position, other: Position) -> bool:
    groups = (group for group in position.awaited if group in other.begun)
    return any(position.begun[group] > other.begun[group] for group in groups)


def _module(frame: FrameType) -> str:
    return frame.f_globals.get("__name__", "")


def _line(frames: list[FrameType]) -> str:
    frame = next((x for x in frames if not _module(x).startswith(_LIBRARIES)), frames[0])
    file, number = frame.f_code.co_filename, frame.f_lineno
    short = file.replace("\\", "/").rpartition("site-packages/")[2]
    return f"{short}:{number}: {linecache.getline(file, number).strip()[:120]}"


def _torch_groups(frames: list[FrameType]) -> tuple[dict[str, int], list[str]]:
    """`begun` and `awaited` of a position. gloo counts sends too, which differ from rank to rank,
    so its count is evidence only where the stack shows a wait."""
    in_call = any(_module(frame) == _C10D for frame in frames)
    waits = in_call or "wait" in frames[0].f_code.co_names or _module(frames[0])[:6] == "torch."
    begun, awaited = {}, []
    c10d = sys.modules.get(_C10D)
    for group, name in list(getattr(getattr(c10d, "_world", None), "pg_names", {}).items()):
        with contextlib.suppress(AttributeError, RuntimeError, ValueError):
            begun[name] = group._get_sequence_number_for_group()
            awaited += [name] if waits or "gloo" not in group.name().lower() else []
    if not begun:  # a backend that doesn't count
        return {"": int(in_call)}, [""]
    return begun, awaited

"""Tells from a thread's frames whether it waits for other ranks.

Nothing wakes a script whose joiner sleeps, so another thread must see where it stands. The code
that waits says so here. A mark costs nothing in a call, and moves with its function.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from types import CodeType, FrameType
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])

_WIRE = __name__.rpartition(".")[0] + "."

_OF_TORCH = ("torch.distributed.distributed_c10d", "torch.distributed.utils")
_DDP = "torch.nn.parallel.distributed"
"""Torch's modules that wait. Its code can't carry our marks."""

_packages = [_WIRE]
_waits: set[CodeType] = set()
_meetings: set[CodeType] = set()


def whole_package_waits(module: str) -> None:
    """Mark all code in the package of this module, whose only job is to exchange."""
    _packages.append(module.rpartition(".")[0] + ".")


def waits_for_ranks(function: F) -> F:
    """Mark a function that blocks on a future or on torch's store, and so outside the wire."""
    _waits.add(function.__code__)
    return function


def meets_all_ranks(function: F) -> F:
    """Mark a function that waits even for a rank which the run has gone on without."""
    _meetings.add(function.__code__)
    return waits_for_ranks(function)


def is_in_wire(frame: FrameType) -> bool:
    """Whether this frame runs the wire's own code."""
    return _module(frame).startswith(_WIRE)


def is_waiting(frames: Sequence[FrameType]) -> bool:
    """Whether a stack, with its innermost frame last, is inside an exchange."""
    # DDP's frames also lie around every forward pass, so they count only as the innermost.
    if frames and _module(frames[-1]) == _DDP:
        return True
    modules = (*_packages, *_OF_TORCH)
    return any(frame.f_code in _waits or _module(frame).startswith(modules) for frame in frames)


def is_meeting(thread: int) -> bool:
    """Whether a thread opens new connections, as a second stage of a training does.

    No frame is kept. It would keep its tensors, and freeing those in a daemon thread aborts a
    process that is just ending.
    """
    frame = sys._current_frames().get(thread)
    while frame is not None and frame.f_code not in _meetings:
        frame = frame.f_back
    return frame is not None


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))

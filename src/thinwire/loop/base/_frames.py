"""Reads the variables of a script's running functions."""

from __future__ import annotations

import inspect
import sys
from types import FrameType
from typing import Any


def variables_of(frame: FrameType) -> list[tuple[str, Any]]:
    """The names and values of a frame's local variables, and then of its global ones."""
    names = frame.f_locals
    found = [*names.items(), *frame.f_globals.items()]
    # Before Python 3.13 the frame keeps this copy, and with it a batch and its outputs. A fourth
    # reference would be the script's, from `locals()`.
    is_copy = type(names) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if is_copy and sys.getrefcount(names) <= 3:
        names.clear()
    return found

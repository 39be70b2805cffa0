"""Reads the variables of a script's running functions, and finds the modules of their code."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from types import FrameType, FunctionType, ModuleType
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


def homes_of(value: Any) -> Iterator[dict[str, Any]]:
    """The names of the modules that define something. No lazy module or proxy is woken."""
    kind = type(value)
    if issubclass(kind, ModuleType):
        yield ModuleType.__getattribute__(value, "__dict__")
    elif kind is FunctionType:
        yield value.__globals__
    else:
        for base in (value if issubclass(kind, type) else kind).__mro__:
            if (module := sys.modules.get(base.__module__)) is not None:
                yield from homes_of(module)

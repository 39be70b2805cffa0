"""Tells the script's own code from that of libraries."""

from __future__ import annotations

import functools
import sys
import sysconfig
from pathlib import PurePath
from types import FrameType
from typing import Any

_BELOW_PROGRAMS = frozenset({"torch", "thinwire"})
"""They may be run from a clone, and are still no part of any program."""


@functools.cache
def is_installed(file: str) -> bool:
    """Whether a file belongs to a library or to Python itself."""
    path = PurePath(file)
    is_in_site = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    is_pythons = file.startswith("<frozen ") or path.is_relative_to(sysconfig.get_path("stdlib"))
    return is_in_site or is_pythons


def package_of(frame: FrameType) -> str:
    """The outermost name of the frame's module."""
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def is_scripts_own(frame: FrameType) -> bool:
    """Whether a frame runs code that the user has written or cloned, and not installed."""
    return not is_installed(frame.f_code.co_filename) and package_of(frame) not in _BELOW_PROGRAMS


def is_own_module(variables: dict[str, Any]) -> bool:
    """The same for a module's global variables. The program that was started always counts.

    Inductor's generated modules lie in a cache, but have names inside torch.
    """
    name, file = str(variables.get("__name__")), variables.get("__file__")
    if name.partition(".")[0] in _BELOW_PROGRAMS or not isinstance(file, str):
        return False
    return name == "__main__" or not is_installed(file)


def is_programs(frame: FrameType) -> bool:
    """Whether it runs that, or an installed library other than torch, such as a trainer."""
    package = package_of(frame)
    is_library = package not in _BELOW_PROGRAMS and package not in sys.stdlib_module_names
    return is_library or is_scripts_own(frame)

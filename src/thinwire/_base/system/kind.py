"""Which operating system this is, and what to say of a part that it can't run."""

from __future__ import annotations

import ctypes
import os
import platform
import sys
from collections.abc import Callable
from typing import Any

from thinwire.errors import InputError

WINDOWS = sys.platform == "win32"
MACOS = sys.platform == "darwin"
LINUX = sys.platform == "linux"

HAS_LIBUV = not WINDOWS
"""Whether torch's builds for this system can serve their store with libuv."""

NVML_LIBRARY = "nvml.dll" if WINDOWS else "libnvidia-ml.so.1"
"""The library that comes with NVIDIA's driver."""


def system_name() -> str:
    """One of Linux, Windows and macOS. WSL2 is Linux."""
    return "Windows" if WINDOWS else "macOS" if MACOS else platform.system()


def is_wsl() -> bool:
    """Whether this Linux runs inside Windows, also in Docker Desktop."""
    return LINUX and "microsoft" in platform.release().lower()


def has_windows_drivers() -> bool:
    """Whether Windows drives this machine's GPUs, as it does under WSL2 too."""
    return WINDOWS or is_wsl()


def is_apple_silicon() -> bool:
    """Whether this is a Mac with one of Apple's own processors."""
    return MACOS and platform.machine() == "arm64"


def linux_function(name: str) -> Any:
    """A function of Linux's C library, which keeps `errno`; None elsewhere, or if it has none."""
    return getattr(ctypes.CDLL(None, use_errno=True), name, None) if LINUX else None


def refuse_windows(what: str = "this part of thinwire", instead: str = "") -> None:
    """On Windows, raise an InputError of one line.

    Args:
        what: the command or feature that can't work there.
        instead: what does work there, such as "use thinwire run --hosts".
    """
    if WINDOWS:
        advice = f"{instead}, or " if instead else ""
        raise InputError(
            f"{what} doesn't run on Windows: {advice}install and run it in WSL (wsl --install)"
        ) from None


def in_forked_children(action: Callable[[], None]) -> None:
    """Call `action` at the start of each process that is forked from this one."""
    if not WINDOWS:
        os.register_at_fork(after_in_child=action)


def describe_system() -> str:
    """The operating system and the processor, for a bug report."""
    return f"{platform.system()} {platform.release()} {platform.machine()}, {os.cpu_count()} cores"

"""What Windows lacks. There, importing `fcntl` or `resource` from here raises the advice on WSL."""

from __future__ import annotations

import sys
from typing import NoReturn

from thinwire.errors import InputError

try:
    import fcntl as fcntl
    import resource as resource

    WINDOWS = sys.platform == "win32"
except ImportError:
    WINDOWS = True


def refuse_windows() -> None:
    """On Windows, raise an InputError that names WSL."""
    if WINDOWS:
        raise InputError(
            "this part of thinwire doesn't run on Windows: install and run it in WSL "
            "(wsl --install)"
        ) from None


def __getattr__(name: str) -> NoReturn:
    if name in ("fcntl", "resource"):
        refuse_windows()
    raise AttributeError(name)

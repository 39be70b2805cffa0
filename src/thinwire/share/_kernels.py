"""Loads the compiled loops when they are first needed."""

from __future__ import annotations

import functools
from types import ModuleType

from thinwire._base.compiling import load_kernels


@functools.cache
def kernels() -> ModuleType | None:
    """The compiled loops, or None where numba doesn't work. Loading them takes a second."""
    return load_kernels("thinwire.share._numba")

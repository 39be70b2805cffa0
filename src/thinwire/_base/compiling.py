"""Loads a module of numba kernels, and says so when they have to be compiled first."""

from __future__ import annotations

import functools
import importlib
import os
from types import ModuleType

from thinwire._base.observing import tell


@functools.cache
def load_kernels(module: str) -> ModuleType | None:
    """Import a module whose kernels compile, or come from numba's cache, as they are defined.

    Returns:
        None where numba is missing, or finds no folder to keep compiled code in.
    """
    try:
        from numba.core import event

        class Announcer(event.Listener):
            def on_start(self, event: object) -> None:
                _announce()

            def on_end(self, event: object) -> None: ...

        with event.install_listener("numba:compile", Announcer()):
            return importlib.import_module(module)
    except (ImportError, RuntimeError):
        return None


@functools.cache
def _announce() -> None:
    if os.environ.get("LOCAL_RANK", "0") == "0":
        tell("compiling kernels for this processor. That takes up to a minute, and happens once")

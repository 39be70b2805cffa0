"""Spares Python's garbage collector the search of modules that are being loaded."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def long_lived() -> Iterator[None]:
    """Around imports, whose objects would be searched once in each generation, and in vain.

    All young objects then count as old. A full collection still frees them, as does the exit.
    """
    if not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        if not gc.get_freeze_count():  # what the script has frozen must stay so
            gc.freeze()
            gc.unfreeze()  # into the oldest generation, without a search
        gc.enable()

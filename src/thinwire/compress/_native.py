"""The compiled kernels, or None where numba does not work: every caller has a way without."""

from __future__ import annotations

import functools
import sys
from types import ModuleType

import torch

from thinwire._base.compiled import note_compiled
from thinwire._base.compiling import load_kernels

_ROUNDS = "thinwire.compress._numba_rounds"
_CHANGES = "thinwire.compress._numba_changes"

_loaded: dict[str, ModuleType] = {}
"""`sys.modules` would also show a module that another thread is still compiling."""


@functools.cache
def kernels() -> ModuleType | None:
    """`thinwire.compress._numba`. The first call takes as long as loading numba does, and once per
    installation as long as compiling: call it before what is timed."""
    return load_kernels("thinwire.compress._numba")


def round_kernels(x: torch.Tensor, least: int) -> ModuleType | None:
    """`thinwire.compress._numba_rounds`, for a float32 vector in host memory that has at least so
    many elements. Smaller ones aren't worth loading numba."""
    suited = x.is_cpu and x.dtype == torch.float32 and x.is_contiguous() and not x.requires_grad
    return load_kernels(_ROUNDS) if suited and x.numel() >= least else None


def load_change_kernels() -> None:
    """Load `thinwire.compress._numba_changes`, and the kernels of rounds that it builds on."""
    if load_kernels(_ROUNDS) is not None and (module := load_kernels(_CHANGES)) is not None:
        _loaded[_CHANGES] = module


def change_kernels() -> ModuleType | None:
    """That module, if it has been loaded. No step should wait for numba, so this never loads it."""
    return _loaded.get(_CHANGES)


def load_all() -> None:
    """Load all modules. The Makefile and the launchers call it, so that no rank compiles."""
    load_change_kernels()  # first, since the default method needs only these
    kernels()
    note_compiled()


def has_round_kernels() -> bool:
    """Whether `round_kernels` has loaded its module."""
    return _ROUNDS in sys.modules


def loaded() -> bool:
    """Whether `kernels` has been called, and so costs nothing."""
    return kernels.cache_info().currsize > 0

"""The compiled kernels, or None where numba does not work: every caller has a way without."""

from __future__ import annotations

import functools
import importlib
from types import ModuleType

import torch


@functools.cache
def kernels() -> ModuleType | None:
    """`thinwire.compress._numba`. The first call takes as long as loading numba does, and once per
    installation as long as compiling: call it before what is timed.

    numba raises RuntimeError where it finds no folder to keep compiled code in.
    """
    return _load("_numba")


def round_kernels(x: torch.Tensor, least: int) -> ModuleType | None:
    """`thinwire.compress._numba_rounds`, for a float32 vector in host memory that has at least so
    many elements. Smaller ones aren't worth loading numba."""
    suited = x.is_cpu and x.dtype == torch.float32 and x.is_contiguous() and not x.requires_grad
    return _load("_numba_rounds") if suited and x.numel() >= least else None


@functools.cache
def _load(name: str) -> ModuleType | None:
    try:
        return importlib.import_module(f"thinwire.compress.{name}")
    except (ImportError, RuntimeError):
        return None


def loaded() -> bool:
    """Whether `kernels` has been called, and so costs nothing."""
    return kernels.cache_info().currsize > 0

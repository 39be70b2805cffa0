"""`.data` and `.grad` of thousands of parameters, in loops that run in C.

thinwire watches the script's use of both (`writes.py`, `reads.py`), which makes each of them a call
in Python. These functions go past that watch. A library's own class of parameters may define either
attribute anew, so it is asked in the usual way.
"""

from __future__ import annotations

import operator
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import repeat
from typing import Any

import torch
from torch import nn

_USUAL_CLASSES = frozenset([nn.Parameter, torch.Tensor])

shape_of = operator.attrgetter("shape")
dtype_of = operator.attrgetter("dtype")


def data_of(params: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Each parameter's `.data`."""
    return _get_each(params, "data")


def set_data(params: Sequence[torch.Tensor], values: Iterable[torch.Tensor]) -> None:
    """Assign to each parameter's `.data`."""
    _set_each(params, "data", values)


def gradients_of(params: Sequence[torch.Tensor]) -> list[torch.Tensor | None]:
    """Each parameter's `.grad`."""
    return _get_each(params, "grad")


def set_gradients(params: Sequence[torch.Tensor], values: Iterable[torch.Tensor | None]) -> None:
    """Assign to each parameter's `.grad`."""
    _set_each(params, "grad", values)


def are_none(values: Iterable[object]) -> bool:
    """Whether all are None."""
    return not any(map(operator.is_not, values, repeat(None)))


def are_same(values: Collection[object], others: Collection[object]) -> bool:
    """Whether both have the very same objects, in the same order."""
    return len(values) == len(others) and all(map(operator.is_, values, others))


def are_usual(tensors: Iterable[object]) -> bool:
    """Whether all are tensors or parameters of torch's own classes."""
    return _USUAL_CLASSES.issuperset(map(type, tensors))


def all_equal(
    tensors: Collection[torch.Tensor], read: Callable[[Any], object], values: Collection[object]
) -> bool:
    """Whether `read` gives these values. A list of all shapes would start the garbage collector."""
    return len(tensors) == len(values) and all(map(operator.eq, map(read, tensors), values))


def _get_each(params: Sequence[torch.Tensor], name: str) -> list[Any]:
    if are_usual(params):
        return list(map(getattr(torch.Tensor, name).__get__, params))
    return list(map(operator.attrgetter(name), params))


def _set_each(params: Sequence[torch.Tensor], name: str, values: Iterable[Any]) -> None:
    if are_usual(params):
        assignments = map(getattr(torch.Tensor, name).__set__, params, values)
    else:
        assignments = map(setattr, params, repeat(name), values)
    deque(assignments, maxlen=0)

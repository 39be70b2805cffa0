"""Copies of a state, which training may go on from while they are written."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

import numpy as np
import torch

from thinwire.errors import InputError

Copies: TypeAlias = dict[Any, torch.Tensor]
"""What has been copied already, by where it lies: tied weights stay one."""

_PLAIN = (bool, int, float, complex, str, bytes, torch.dtype, torch.device, torch.Size)
_TENSORS = (torch.Tensor, torch.nn.Parameter, torch.nn.Buffer)


def copied(value: Any, where: str, copies: Copies) -> Any:
    """A copy in the host's memory, of what `torch.load` reads without running code from the file.

    Numbers and arrays of numpy become Python's numbers and tensors.

    Args:
        value: tensors and plain values, in dicts, lists, tuples and sets.
        where: its name in messages.
        copies: of one checkpoint; added to.

    Raises:
        InputError: something else, naming its place.
    """

    def copy(tensor: torch.Tensor) -> torch.Tensor:
        place = tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
        if place not in copies:
            copies[place] = tensor.detach().to("cpu", copy=True)
        return copies[place]

    return _walked(value, where, copy)


def refuse_unsavable(value: Any, where: str) -> None:
    """Raise what `copied` would raise, without copying tensors."""
    _walked(value, where, lambda tensor: tensor)


def _walked(value: Any, where: str, copy: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    if value is None or type(value) in _PLAIN:
        return value
    if type(value) in _TENSORS and value.layout is torch.strided:
        return copy(value)
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
        return torch.from_numpy(value.copy())
    if isinstance(value, Mapping):
        found = {
            _key(key, where): _walked(each, f"{where}[{key!r}]", copy)
            for key, each in value.items()
        }
        if isinstance(value, Counter):
            return Counter(found)
        if not isinstance(value, OrderedDict):
            return found
        ordered = OrderedDict(found)
        if hasattr(value, "_metadata"):  # the versions of a model's modules
            ordered._metadata = _walked(value._metadata, where, copy)  # pyright: ignore
        return ordered
    for kind in (list, tuple, set):
        if isinstance(value, kind):
            return kind(_walked(each, f"{where}[{i}]", copy) for i, each in enumerate(value))
    raise InputError(
        f"{where} is a {type(value).__module__}.{type(value).__qualname__}, which can't be loaded "
        "without running code from the checkpoint; allowed: tensors, numbers, texts, and dicts, "
        "lists, tuples and sets of them"
    )


def _key(key: Any, where: str) -> Any:
    if isinstance(key, np.generic):
        return key.item()
    if type(key) in _PLAIN or key is None or isinstance(key, tuple):
        return key
    raise InputError(f"{where} has a {type(key).__qualname__} as a key; allowed: numbers, texts")

"""Finds the tensors in what a script writes to a file."""

from __future__ import annotations

import contextlib
import copy
import io
from collections.abc import Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

_DEPTH = 16
"""Levels of containers and objects that are searched for tensors."""

_NO_TENSORS = (str, bytes, int, float, type(None), type, FunctionType, ModuleType, io.IOBase)


class Item(NamedTuple):
    """Numbers that are about to be written.

    Args:
        key: the keys of the containers around them, joined by dots.
        tensor: the numbers as a dense tensor.
        source: the tensor, array or list that holds them.
    """

    key: str
    tensor: torch.Tensor
    source: Any


def items_in(content: list[Any]) -> list[Item]:
    """The dense tensors, arrays and lists of floats in a writer's arguments, through containers,
    modules and other objects. An optimizer's state and thinwire's own state are left out.

    >>> [x.key for x in items_in([{"net": nn.Linear(1, 1), "best": [np.ones(1)], "n": 3}, "a.pt"])]
    ['net.weight', 'net.bias', 'best.0']
    """
    seen: dict[int, Any] = {}
    return [item for argument in content for item in _search(argument, (), seen)]


def _search(value: Any, path: tuple[Any, ...], seen: dict[int, Any]) -> Iterator[Item]:
    if isinstance(value, _NO_TENSORS) or id(value) in seen or len(path) > _DEPTH:
        return
    seen[id(value)] = value
    if (tensor := _as_tensor(value)) is not None:
        yield Item(".".join(map(str, path)), tensor, value)
    elif isinstance(value, Mapping | list | tuple):
        if isinstance(value, Mapping) and "param_groups" in value and "state" in value:
            return
        for key, inner in value.items() if isinstance(value, Mapping) else enumerate(value):
            if not (isinstance(inner, _NO_TENSORS) or (isinstance(key, str) and key == "thinwire")):
                yield from _search(inner, (*path, key), seen)
    elif isinstance(value, nn.Module):
        yield from _search(dict([*value.named_parameters(), *value.named_buffers()]), path, seen)
    elif not isinstance(value, torch.Tensor | np.ndarray):
        try:
            state = value.__getstate__()
        except Exception:  # the writer will say what is wrong with it
            return
        yield from _search(state, path, seen)


def _as_tensor(value: Any) -> torch.Tensor | None:
    if isinstance(value, torch.Tensor):
        dense = value.layout is torch.strided and type(value.data) is torch.Tensor
        return value.data if dense and not (value.is_meta or value.is_quantized) else None
    first = value
    for _ in range(_DEPTH):
        first = first[0] if type(first) is list and first else first
    with contextlib.suppress(TypeError, ValueError, OverflowError):  # not all of them are numbers
        if type(value) is list and isinstance(first, float):
            return torch.tensor(value, dtype=torch.float64, device="cpu")
        if isinstance(value, np.ndarray):
            return torch.from_numpy(np.require(value, requirements=["C", "W", "E"]))
    return None


def with_tensors(content: Any, new: Mapping[int, torch.Tensor], depth: int = 0) -> Any:
    """Nested containers with other values in the place of the items whose source's `id` is in
    `new`. The given containers stay as they are, and a state dict keeps its class and metadata."""
    if (tensor := new.get(id(content))) is not None:
        if isinstance(content, torch.Tensor):
            return tensor
        return tensor.tolist() if isinstance(content, list) else tensor.numpy()
    if not (new and isinstance(content, dict | list | tuple)) or depth > _DEPTH:
        return content
    old = dict(content.items() if isinstance(content, dict) else enumerate(content))
    values = {key: with_tensors(value, new, depth + 1) for key, value in old.items()}
    if all(values[key] is old[key] for key in old):
        return content
    if not isinstance(content, dict):
        return getattr(content, "_make", type(content))(list(values.values()))
    content = copy.copy(content)
    for key, value in values.items():
        content[key] = value
    return content

"""A site's check of a question: each argument has the type and shape that its step expects.

What one patient can change in an answer is bounded only for questions of the expected shapes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor

from thinwire.federated.privacy.refusals import Kind, RefusalError


class AnyNumberOf(NamedTuple):
    """A list of any length, whose items are all as `item` says."""

    item: Any


def check_shapes(arguments: Any, expected: Mapping[str, Any]) -> None:
    """Raise a `RefusalError` unless there are exactly these arguments, each as it is described.

    A tuple describes a tensor by its shape, in which a letter is any size that is the same wherever
    the letter stands. `int` and `float` describe a finite number, and a set lists the allowed
    values. Lists and dicts hold a description for each item.

    >>> import torch
    >>> check_shapes({"x": torch.zeros(2, 3), "y": [1.5]}, {"x": ("N", 3), "y": [float]})
    """
    _check(arguments, dict(expected), "the question", {})


def _check(value: Any, expected: Any, name: str, sizes: dict[str, int]) -> None:
    if isinstance(expected, AnyNumberOf):
        expected = [expected.item] * (len(value) if isinstance(value, list | tuple) else 1)
    if not _fits(value, expected, sizes):
        what = f"the shape {list(value.shape)}" if isinstance(value, Tensor) else "a wrong value"
        raise RefusalError(
            Kind.QUESTION, f"the server's question is refused: {name} has {what}; nothing was sent"
        )
    if isinstance(expected, dict):
        for key, own in expected.items():
            _check(value[key], own, key, sizes)
    elif isinstance(expected, list):
        for item, own in zip(value, expected, strict=True):
            _check(item, own, name, sizes)


def _fits(value: Any, expected: Any, sizes: dict[str, int]) -> bool:
    if isinstance(expected, dict):
        return isinstance(value, Mapping) and value.keys() == expected.keys()
    if isinstance(expected, list):
        return isinstance(value, list | tuple) and len(value) == len(expected)
    if isinstance(expected, set):
        return type(value) in (int, str, type(None)) and value in expected
    if isinstance(expected, tuple):
        if not isinstance(value, Tensor) or value.is_complex() or value.ndim != len(expected):
            return False
        return all(
            size == (sizes.setdefault(own, size) if isinstance(own, str) else own)
            for size, own in zip(value.shape, expected, strict=True)
        )
    return type(value) in (int, expected) and math.isfinite(value)

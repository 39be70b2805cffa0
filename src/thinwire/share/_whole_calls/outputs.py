"""A call's output as plain values and tensors, since a joiner sends no pickles.

The joiner names each container's class. The first host builds only those that it has seen a real
call return, so lists may have any length, and a joiner can't have any other class made.
"""

from __future__ import annotations

import types
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import Any

import numpy as np
import torch

from thinwire.share._errors import RETURN_TENSORS, MalformedError, SurpriseError, UndividableError
from thinwire.share._script.trees import PLAIN, children_of, map_tensors, with_children

Form = Any
"""A plain value, or a list of a kind's name and what that kind needs."""

OutputPath = tuple[Any, ...]
"""The keys that lead to a tensor. All items of a list have the same place."""

_MAX_DEPTH = 8
_NAMED = (type, Enum, torch.dtype, torch.layout, types.FunctionType, types.BuiltinFunctionType)
_SEQUENCES = {"list": list, "tuple": tuple, "Size": torch.Size}


def form_of(tree: Any, tensors: list[torch.Tensor], depth: int = 0) -> Form:
    """Describe a tree, and append its tensors in the order of `tensors_of`.

    Raises:
        UndividableError: It holds something that can't be described.
    """
    if isinstance(tree, torch.Tensor) and tree.layout == torch.strided and not tree.is_nested:
        tensors.append(tree)
        return ["tensor"]
    if type(tree) in PLAIN:
        return tree
    if isinstance(tree, np.ndarray | np.generic) and tree.dtype.kind in "biuf":
        return ["numpy", tree.dtype.str, tree.tolist(), isinstance(tree, np.ndarray)]
    if isinstance(tree, (*_NAMED, torch.device)):
        return ["constant", _label(tree)]
    children = _children(tree)
    if children is None or depth >= _MAX_DEPTH or not all(type(key) in PLAIN for key in children):
        name = "sparse tensor" if isinstance(tree, torch.Tensor) else type(tree).__name__
        raise UndividableError(f"it returns a {name}, which a joiner can't send", RETURN_TENSORS)
    forms = [form_of(child, tensors, depth + 1) for child in children.values()]
    if type(tree) in _SEQUENCES.values():
        return [type(tree).__name__, forms]
    if type(tree) is dict:
        return ["dict", forms, list(children)]
    return ["object", forms, _label(tree)]


def output_paths(tree: Any, place: OutputPath = ()) -> Iterator[OutputPath]:
    """The place of each tensor, in the order of `tensors_of`."""
    if isinstance(tree, torch.Tensor):
        yield place
    elif len(place) < _MAX_DEPTH and not isinstance(tree, _NAMED):
        for key, child in (children_of(tree) or {}).items():
            yield from output_paths(child, (*place, None if isinstance(tree, list) else key))


class Forms:
    """The classes and constants that the first host's own calls have returned."""

    def __init__(self) -> None:
        self._samples: dict[str, Any] = {}

    def learn(self, output: Any) -> None:
        """Note a real call's output. None of its tensors is kept."""
        form_of(output, [])
        self._learn(map_tensors(lambda _: torch.empty(0, device="cpu"), output))

    def build(self, form: Form, tensors: Sequence[torch.Tensor]) -> Any:
        """The tree that a joiner has described.

        Raises:
            SurpriseError: It has a class that no real call has returned.
            MalformedError: It is no description, or not one of so many tensors.
        """
        remaining = iter(tensors)
        try:
            tree = self._build(form, remaining)
        except (TypeError, ValueError, LookupError, OverflowError, RecursionError) as error:
            raise MalformedError(f"a malformed output ({str(error)[:100]})") from None
        if next(remaining, None) is not None:
            raise MalformedError("more tensors than its output has")
        return tree

    def _learn(self, tree: Any) -> None:
        is_constant = isinstance(tree, (*_NAMED, torch.device))
        children = None if is_constant else _children(tree)
        is_usual = type(tree) in (dict, *_SEQUENCES.values())
        if is_constant or (children is not None and not is_usual):
            self._samples[_label(tree)] = tree
        for child in (children or {}).values():
            self._learn(child)

    def _build(self, form: Form, tensors: Iterator[torch.Tensor]) -> Any:
        if type(form) in PLAIN:
            return form
        kind, *rest = form
        if kind == "tensor":
            if (tensor := next(tensors, None)) is None:
                raise ValueError("too few tensors")
            return tensor
        if kind == "numpy":
            if np.dtype(rest[0]).kind not in "biuf":
                raise ValueError("an array that has no numbers")
            return np.array(rest[1], rest[0]) if rest[2] else np.array(rest[1], rest[0])[()]
        if kind == "constant":
            return self._sample(rest[0])
        children = [self._build(child, tensors) for child in rest[0]]
        if kind in _SEQUENCES:
            return _SEQUENCES[kind](children)
        if kind == "dict":
            return dict(zip(rest[1], children, strict=True))
        sample = self._sample(rest[1])
        return with_children(sample, dict(zip(_children(sample) or {}, children, strict=True)))

    def _sample(self, label: str) -> Any:
        if label not in self._samples:
            raise SurpriseError("its outputs change from call to call")
        return self._samples[label]


def _children(tree: Any) -> dict[Any, Any] | None:
    if isinstance(tree, list | tuple):
        return dict(enumerate(tree))
    return children_of(tree)


def _label(value: Any) -> str:
    """Equal on all hosts, although each has its own device."""
    if isinstance(value, torch.device):
        return "device"
    if isinstance(value, _NAMED):
        return getattr(value, "__qualname__", None) or repr(value)
    return f"{type(value).__qualname__} {list(_children(value) or ())}"

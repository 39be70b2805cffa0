"""The plain numbers in a call's output, such as the terms of a loss that a script logs.

As tensors, those of a batch's parts combine by the same merges as the output's own tensors. Each is
known by its position among the output's leaves.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from thinwire.share._script.marks import SMALL
from thinwire.share._script.trees import children_of, leaves_of, map_leaves

_MAX_DEPTH = 8
"""That of `map_leaves`."""


def numbers_of(output: Any) -> dict[int, torch.Tensor]:
    """The numbers, and the short lists and arrays of numbers. Whole ones stay whole."""
    numbers = {}
    for position, leaf in enumerate(leaves_of(output)):
        if type(leaf) in (int, float, list, np.ndarray) or isinstance(leaf, np.number):
            values = np.asarray(leaf)
            if values.dtype.kind in "iuf" and values.size <= SMALL:
                dtype = np.float64 if values.dtype.kind == "f" else np.int64
                numbers[position] = torch.from_numpy(values.astype(dtype))
    return numbers


def with_numbers(output: Any, numbers: Mapping[int, torch.Tensor]) -> Any:
    """The output with these values, each in the form of the leaf that it replaces."""
    positions = itertools.count()

    def replace(leaf: Any) -> Any:
        values = numbers.get(next(positions))
        if values is None:
            return leaf
        if isinstance(leaf, np.ndarray | np.number):
            return values.numpy().astype(leaf.dtype)[... if type(leaf) is np.ndarray else ()]
        return values.tolist()

    return map_leaves(replace, output) if numbers else output


def leaf_names(tree: Any, name: str = "output", depth: int = 0) -> Iterator[str]:
    """How a script would reach each leaf.

    >>> list(leaf_names((torch.ones(1), {"kl": 0.5})))
    ['output[0]', "output[1]['kl']"]
    """
    children = children_of(tree) if depth < _MAX_DEPTH else None
    if children is None:
        yield name
    for key, child in (children or {}).items():
        yield from leaf_names(child, f"{name}[{key!r}]", depth + 1)

"""A tensor's own class and attributes, such as the file names in MONAI's `MetaTensor`.

Only a tensor's values travel. A library that keeps metadata hands it on from an input to each
result. So an output that joiners have computed gets the metadata of that input of the whole batch.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from thinwire.share._errors import UndividableError
from thinwire.share._script.trees import plain_data

Source = int | type | None
"""Where an output's metadata comes from: an input's position, a class alone, or nowhere."""


def metadata_of(tensor: torch.Tensor) -> tuple[type, dict[str, Any]] | None:
    """Its class and attributes. None for a plain tensor."""
    kind = type(tensor)
    if kind in (torch.Tensor, torch.nn.Parameter) or kind.__module__.startswith("thinwire."):
        # torch's compiler leaves private notes on its outputs.
        public = {name: value for name, value in vars(tensor).items() if not name.startswith("_")}
        return (torch.Tensor, public) if public else None
    return kind, vars(tensor)


def source_of(output: torch.Tensor, inputs: Sequence[torch.Tensor]) -> Source:
    """The source of a real call's output.

    Raises:
        UndividableError: The call has made that metadata itself.
    """
    metadata = metadata_of(output)
    if metadata is None:
        return None
    for position, tensor in enumerate(inputs):
        if _are_equal(metadata, metadata_of(tensor)):
            return position
    kind, attributes = metadata
    # Such a class keeps its values elsewhere than a plain tensor does.
    is_wrapper = any("__torch_dispatch__" in vars(x) for x in kind.__mro__ if x is not torch.Tensor)
    if attributes or is_wrapper:
        raise own_metadata(kind)
    return kind


def own_metadata(kind: type) -> UndividableError:
    """The refusal of an output whose metadata isn't simply an input's."""
    return UndividableError(
        f"it returns a {kind.__name__} with metadata of its own, which a joiner can't send",
        "Passing plain tensors to it, as by `x.as_subclass(torch.Tensor)`, may help",
    )


def give_metadata(output: torch.Tensor, source: Source, inputs: Sequence[torch.Tensor]) -> None:
    """Change a plain output in place, so that it keeps its node in the graph."""
    if isinstance(source, type):
        output.__class__ = source
    elif source is not None and (metadata := metadata_of(inputs[source])):
        output.__class__ = metadata[0]
        vars(output).update(copy.deepcopy(metadata[1]))


def _are_equal(a: Any, b: Any) -> bool:
    if a is b or type(a) is not type(b):
        return a is b
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(_are_equal(a[key], b[key]) for key in a)
    if isinstance(a, list | tuple):
        return len(a) == len(b) and all(map(_are_equal, a, b))
    if isinstance(a, torch.Tensor):  # the header of a scan has NaN for what is unknown
        a, b = plain_data(a), plain_data(b)
        return a.shape == b.shape and bool(((a == b) | ((a != a) & (b != b))).all())
    if isinstance(a, np.ndarray):
        return a.shape == b.shape and a.tobytes() == b.tobytes()
    if type(a).__eq__ is object.__eq__ and hasattr(a, "__dict__"):
        return _are_equal(vars(a), vars(b))
    return bool(a == b or (a != a and b != b))

"""Notices the files of tensors that a script writes.

`save_pretrained`, Accelerate, Lightning and the Trainer all write by `torch.save` or by
safetensors, so these two are watched.
"""

from __future__ import annotations

import contextlib
import copy
import importlib
import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import nn

from thinwire._base.patching import patch_everywhere

_FIRST = ("obj", "tensors"), ("f", "filename")
"""What torch and safetensors call their first two arguments."""


def watch_writes(before: Callable[[Any, str], Any]) -> Callable[[], None]:
    """Call `before(content, file)` for each file that others than thinwire write.

    Args:
        before: returns the content to write. `file` is the file's name, or "a file".

    Returns:
        How to stop.
    """

    def around(name: str, write: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        by_name = [key for keys in _FIRST[len(args) :] for key in keys if key in kwargs]
        given = [*args, *map(kwargs.pop, by_name)]
        if given:
            file = given[1] if len(given) > 1 else None
            file = file if isinstance(file, str | os.PathLike) else getattr(file, "name", None)
            named = isinstance(file, str | os.PathLike)
            given[0] = before(given[0], str(file) if named else "a file")
        return write(*given, **kwargs)

    stops = contextlib.ExitStack()
    stops.callback(patch_everywhere("torch", ["save"], around))
    with contextlib.suppress(ImportError):
        importlib.import_module("safetensors.torch")
        stops.callback(patch_everywhere("safetensors.torch", ["save_file", "save"], around))
    return stops.close


def weights_in(content: Any, path: str = "") -> Iterator[tuple[str, torch.Tensor]]:
    """The dense tensors in nested containers and modules, with their keys joined by dots. An
    optimizer's state dict and thinwire's own state are left out.

    >>> [key for key, _ in weights_in({"net": nn.Linear(1, 1), "best": [torch.ones(1)], "n": 3})]
    ['net.weight', 'net.bias', 'best.0']
    """
    if isinstance(content, torch.Tensor):
        if content.layout is torch.strided and type(content.data) is torch.Tensor:
            yield path, content
    elif isinstance(content, nn.Module):
        yield from weights_in(dict(content.named_parameters()), path)
    elif isinstance(content, Mapping | list | tuple) and not _of_optimizer(content):
        for key, value in content.items() if isinstance(content, Mapping) else enumerate(content):
            if key != "thinwire":
                yield from weights_in(value, f"{path}.{key}" if path else str(key))


def with_tensors(content: Any, new: Mapping[int, torch.Tensor]) -> Any:
    """Nested containers with other tensors in the place of those whose `id` is in `new`. The given
    containers stay as they are, and a state dict keeps its class and its metadata."""
    if isinstance(content, torch.Tensor):
        return new.get(id(content), content)
    if not any(id(tensor) in new for _, tensor in weights_in(content)):
        return content
    if isinstance(content, list | tuple):
        make = getattr(content, "_make", type(content))
        return make([with_tensors(value, new) for value in content])
    if isinstance(content, dict):
        content = copy.copy(content)
        for key, value in content.items():
            content[key] = with_tensors(value, new)
    return content


def _of_optimizer(content: Any) -> bool:
    return isinstance(content, Mapping) and "param_groups" in content and "state" in content


def has_method_state(content: Any) -> bool:
    """Whether nested containers hold what `tw.state_dict()` has returned."""
    if isinstance(content, Mapping):
        return "shared_rng" in content or any(map(has_method_state, content.values()))
    return isinstance(content, list | tuple) and any(map(has_method_state, content))

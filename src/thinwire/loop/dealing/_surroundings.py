"""The objects that a running script can reach from its loop, and the files of its own code."""

from __future__ import annotations

import functools
import inspect
import linecache
from collections import deque
from collections.abc import Sequence
from itertools import chain, islice
from types import FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from thinwire._base.own_code import is_own_module
from thinwire.loop.base._frames import homes_of, variables_of

_MOST_OBJECTS = 20_000
"""The nearest ones are looked at, which takes some hundredths of a second."""

_MOST_ITEMS, _MOST_TENSORS = 64, 2048
"""Of one list or dict. A moving average has a tensor for each weight."""

_CLOSED = (ModuleType, FunctionType, type, torch.Tensor, Optimizer, DataLoader, Dataset, Sampler)


class Held(NamedTuple):
    """An object.

    Attributes:
        root: the script's variable from which it is reached.
        name: the variable or attribute that holds it; "" inside a library's object.
    """

    root: str
    name: str
    value: Any


class Surroundings:
    """What surrounds the caller. Use it at once, since it keeps the script's frames alive.

    Attributes:
        loops: the frame that iterates, after the script's generators that pass the batches on.
    """

    def __init__(self) -> None:
        frames: list[FrameType] = []
        frame = inspect.currentframe()
        while frame is not None:
            if not frame.f_globals.get("__name__", "").startswith("thinwire."):
                frames.append(frame)
            frame = frame.f_back
        # Progress bars and loggers pass the batches on as generators.
        last = next(i for i, x in enumerate(frames) if not x.f_code.co_flags & inspect.CO_GENERATOR)
        # A tool's loop lies in an installed package, all of which is then the script's own code.
        self._package = frames[last].f_globals.get("__name__", "").partition(".")[0]
        self.loops = [x for x in frames[:last] if self._is_own(x.f_globals)] + [frames[last]]
        self._frames = self.loops + [x for x in frames[last + 1 :] if self._is_own(x.f_globals)]

    @functools.cached_property
    def objects(self) -> list[Held]:
        """Nearer ones come first. One that has several names comes once for each."""
        variables = chain.from_iterable(map(variables_of, self._frames))
        queue = deque(Held(name, name, value) for name, value in variables if name[:2] != "__")
        found: list[Held] = []
        opened: set[int] = set()
        while queue and len(found) < _MOST_OBJECTS:
            found.append(held := queue.popleft())
            if id(held.value) not in opened and len(found) + len(queue) < _MOST_OBJECTS:
                opened.add(id(held.value))
                is_named = held.name and (self.owns(held.value) or _is_plain_holder(held.value))
                for name, part in _parts(held.value):
                    if not isinstance(part, int | float | str | None):
                        queue.append(Held(held.root, name if is_named else "", part))
        return found

    def owns(self, value: Any) -> bool:
        """Whether the script's own code defines this module, function or class, or its class."""
        return self._is_own(_home(value))

    def sources(self) -> dict[str, str]:
        """The script's own code by file, as far as its frames and objects lead to it."""
        homes = {id(home): home for held in self.objects for home in homes_of(held.value)}
        files = {x.f_code.co_filename: x.f_globals for x in reversed(self._frames)}
        files |= {x["__file__"]: x for x in homes.values() if "__file__" in x and self._is_own(x)}
        return {file: "".join(linecache.getlines(file, home)) for file, home in files.items()}

    def _is_own(self, home: dict[str, Any]) -> bool:
        package = str(home.get("__name__", "")).partition(".")[0]
        return package == self._package or is_own_module(home)


def _home(value: Any) -> dict[str, Any]:
    return next(homes_of(value), {})


def _is_plain_holder(value: Any) -> bool:
    return type(value).__module__ in ("builtins", "types", "argparse")


def _parts(value: Any) -> Sequence[tuple[str, Any]]:
    kind = type(value)
    if issubclass(kind, _CLOSED) or str(kind.__module__).startswith("thinwire."):
        return ()
    if issubclass(kind, dict):
        return _first([(str(k), x) for k, x in islice(dict.copy(value).items(), _MOST_TENSORS)])
    if kind in (list, tuple):
        return _first([("", x) for x in value[:_MOST_TENSORS]])
    try:
        attributes = dict(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        return ()
    if issubclass(kind, nn.Module):
        weights = [*value.named_parameters(recurse=False), *value.named_buffers(recurse=False)]
        plain = [(name, x) for name, x in attributes.items() if name[:1] != "_"]
        return [*plain, *weights, *value.named_children()]
    return list(attributes.items())


def _first(items: list[tuple[str, Any]]) -> list[tuple[str, Any]]:
    has_tensors = items and issubclass(type(items[0][1]), torch.Tensor)
    return items if has_tensors else items[:_MOST_ITEMS]

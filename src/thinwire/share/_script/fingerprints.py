"""Values that can't be sent, such as functions: whether one was replaced, and whether two agree.

An `Identity` tells the first host that the script has replaced such a value. Its *fingerprint* then
tells a joiner whether its own value is as good, as it is when a second fold builds the same loss.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import marshal
import pickle
import types
import weakref
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import nn

from thinwire.share._script.globals import holds_settings, is_of_script
from thinwire.share._script.marks import MAX_ITEMS, SMALL, is_table
from thinwire.share._script.modules import CALL_HOOKS, unwrapped
from thinwire.share._script.placeholders import original_of
from thinwire.share._script.trees import PLAIN, as_bytes

CONTAINERS = (list, tuple, set, dict, deque)

_MAX_PARTS = 4096
_MAX_DEPTH = 4
_MAX_TENSORS = 8
"""Each tensor in a fingerprint may cost a wait for the GPU."""

_WRAPPING = ("thinwire", "torch", "accelerate")
"""The packages whose wrappers differ between hosts, as those for autocast and compiling do."""

_MACHINERY = (
    "accelerate.",
    "torch.optim.",
    "transformers.trainer",
    "lightning.",
    "pytorch_lightning.",
)
"""The modules whose objects run a training. Each training has new ones, and each host its own."""


class Identity:
    """Equal for one and the same object, which it doesn't keep alive."""

    __slots__ = ("_key", "_reference")

    def __init__(self, value: object):
        self._key = id(value), type(value)
        # A later object may get the id of one that is gone.
        self._reference = weakref.ref(value) if type(value).__weakrefoffset__ else lambda: None

    @property
    def kind(self) -> type:
        """The object's class."""
        return self._key[1]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Identity):
            return False
        return self._key == other._key and self._reference() is other._reference()


def plain_bytes(value: Any) -> bytes | None:
    """The content of a value that consists of built-in containers, numbers and texts."""
    try:
        return marshal.dumps(value, 2)  # later formats also depend on the counts of references
    except ValueError:
        return None


def hooks_of(module: nn.Module) -> list[Any]:
    """A module's hooks, without those that Transformers adds and removes on each host by itself."""
    tables = filter(None, map(vars(module).get, CALL_HOOKS))
    return [
        hook
        for table in tables
        for hook in table.values()
        if not str(getattr(hook, "__module__", "")).startswith(("transformers.", "thinwire."))
    ]


def fingerprint_of(value: Any) -> bytes | None:
    """Equal on two hosts if their values do the same. None for a value that is too large to tell.

    What has marks of its own is left out, such as a dict's entries and a closure's variables.
    """
    parts = list(islice(_parts(value, 0), _MAX_PARTS))
    num_tensors = sum(isinstance(part, torch.Tensor) for part in parts)
    if len(parts) == _MAX_PARTS or num_tensors > _MAX_TENSORS or any(x is None for x in parts):
        return None
    digest = hashlib.sha256()
    for part in parts:
        if isinstance(part, torch.Tensor):
            part = as_bytes(part.detach().cpu()).numpy().tobytes()
        digest.update(part if isinstance(part, bytes) else ascii(part).encode())
    return digest.digest()


def _parts(value: Any, depth: int) -> Iterator[Any]:
    """Plain values and tensors that describe a value. None stands for a part that is too large."""
    value = original_of(value)
    kind = type(value)
    if kind in PLAIN or isinstance(value, type | np.generic):
        yield repr(value)
    elif depth > _MAX_DEPTH or isinstance(value, nn.Parameter | types.ModuleType):
        yield kind.__name__
    elif isinstance(value, nn.Module):
        yield [type(module).__name__ for module in unwrapped(value).modules()]
    elif isinstance(value, torch.Tensor):
        yield value if value.layout == torch.strided and value.numel() <= SMALL else None
    elif isinstance(value, np.ndarray):
        yield value.tobytes() if value.size <= SMALL else None
    elif is_table(value):
        yield pickle.dumps(value) if len(value) <= SMALL else None
    elif isinstance(value, CONTAINERS):
        yield from _parts_of_container(value, depth)
    elif isinstance(value, types.FunctionType):
        yield from _parts_of_function(value, depth)
    elif isinstance(value, types.BuiltinFunctionType):
        yield value.__qualname__
        yield from _parts(value.__self__, depth + 1)
    elif isinstance(value, functools.partial):
        yield "partial"
        yield from _parts(value.func, depth)
        yield from _parts_of_all([*value.args, *(value.keywords.items() if depth else ())], depth)
    elif isinstance(value, types.MethodType | staticmethod | classmethod):
        yield from _parts(value.__func__, depth)
        if not isinstance(owner := getattr(value, "__self__", None), type | None):
            yield from _parts(owner, depth)
    else:
        yield from _parts_of_object(value, depth)


def _parts_of_all(values: Iterable[Any], depth: int) -> Iterator[Any]:
    for value in values:
        yield from _parts(value, depth + 1)


def _parts_of_container(container: Any, depth: int) -> Iterator[Any]:
    is_dict = isinstance(container, dict)
    is_short = len(container) <= MAX_ITEMS
    yield "dict" if is_dict else len(container)
    if is_short and not depth:
        if is_dict and all(type(key) in PLAIN for key in container):
            return
        if type(container) is list and all(
            isinstance(item, torch.Tensor | np.ndarray) for item in container
        ):
            return
    if content := plain_bytes(container):
        yield content
    elif is_short:
        yield from _parts_of_all(container.items() if is_dict else container, depth)
    else:
        yield None


def _parts_of_function(function: types.FunctionType, depth: int) -> Iterator[Any]:
    """Bytecode would differ between two Pythons, and a library's lines between two releases."""
    module = str(function.__globals__.get("__name__"))
    if (wrapped := vars(function).get("__wrapped__")) is not None:
        yield from _parts(wrapped, depth)
        if module.partition(".")[0] in _WRAPPING:
            return
    code = function.__code__
    yield module, code.co_qualname
    if code.co_name == "<lambda>":  # one line may have several
        yield max(end or 0 for *_, end in code.co_positions())
    if is_of_script(module):
        yield code.co_firstlineno, sorted(x for x in code.co_consts if type(x) is float)
        defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        yield from _parts_of_all(defaults, depth)
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # the variable has no value yet
            if type(cell.cell_contents) in PLAIN and (depth or not is_of_script(module)):
                yield repr(cell.cell_contents)


def _parts_of_object(value: Any, depth: int) -> Iterator[Any]:
    kind = type(value)
    yield kind.__qualname__
    is_machinery = any(str(base.__module__).startswith(_MACHINERY) for base in kind.__mro__)
    if is_machinery or (holds_settings(kind) and not depth):
        return
    if kind.__dictoffset__:
        for name, attribute in vars(value).items():
            if type(attribute) in PLAIN or not name.startswith("_"):  # the others are often caches
                yield from _parts_of_all([name, attribute], depth)
    elif kind is not torch.device and " at 0x" not in (text := repr(value)):
        yield text  # that of a dtype, a path or a pattern
    elif not depth and kind.__module__.partition(".")[0] != "torch":
        yield None  # native code keeps its content. That of TorchScript has marks

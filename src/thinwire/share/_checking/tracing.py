"""Records the functions of torch through which a pass's rows go."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from types import FrameType, FunctionType
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from thinwire._base.torch_internals import is_wrapped_by_transform, view_base
from thinwire.share._checking.signs import READERS, line_of
from thinwire.share._script.rows import Cut
from thinwire.share._script.trees import PLAIN, dense_tensors, tensors_of

_SHAPE_ONLY = ("new_zeros", "new_ones", "new_full", "new_empty", "new_tensor", "new")
_FIRST_ONLY = ("to", "type_as", "view_as", "expand_as", "reshape_as")
_MAX_NUMBERS = 1024
_FRAMES = 8


@dataclass(frozen=True)
class Ref:
    """A tensor that comes from the rows. The first numbers are those of the batch's tensors."""

    number: int
    shape: tuple[int, ...]
    dtype: torch.dtype


class Other:
    """Stands for a tensor that doesn't come from the rows."""


@dataclass(frozen=True, kw_only=True)
class Operation:
    """One call of a function.

    Attributes:
        place: Equal for the same function on the same line, reached by the same callers.
        name: Without underscores at its ends, so `mul_` and `__mul__` are "mul".
        args: With a `Ref` or `Other` for each tensor.
        base: If the call has written into a view, that view's base before and after it.
        numbers: A small result's whole numbers, or the plain number that it has returned.
        line: See `line_of`, if it has returned a plain number.
    """

    place: int
    name: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    inputs: list[Ref]
    outputs: list[Ref]
    base: tuple[Ref | None, Ref] | None = None
    numbers: Any = None
    line: str = ""


class Trace(TorchFunctionMode):
    """A context around one pass. It keeps no tensor alive.

    Args:
        batch: The pass's very inputs.
        cut: Says which of them have rows.

    Attributes:
        results: For each output of a call, or each loss that goes backward, its `Ref` or None.
    """

    def __init__(self, batch: Any, cut: Cut):
        super().__init__()
        self.rows = cut.count(batch)
        self.operations: list[Operation] = []
        self.results: list[Ref | None] = []
        self.inputs: list[Ref] = []
        self._refs = WeakIdKeyDictionary()
        self._numbers = itertools.count()
        for tensor, dim in zip(tensors_of(batch), cut.tensor_dims(batch), strict=True):
            ref = self._new_ref(tensor)
            if dim is None:
                del self._refs[tensor]
            else:
                self.inputs.append(ref)

    def note_results(self, tensors: Iterable[torch.Tensor]) -> None:
        """Add to `results`."""
        self.results += [self._refs.get(tensor) for tensor in tensors]

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        frame = sys._getframe(1)
        func = _unpatched(func, frame)
        method = getattr(func, "__name__", "")
        name = method.strip("_")
        if name == "backward":
            self.note_results(dense_tensors(args[:1]))
            return func(*args, **kwargs)
        inputs: list[Ref] = []
        read = args[:1] if name in _FIRST_ONLY else args
        described = self._describe(tuple(read), inputs)
        options = {key: self._describe(value, inputs) for key, value in kwargs.items()}
        result = func(*args, **kwargs)
        if not inputs or name in _SHAPE_ONLY or name.endswith("_like"):
            return result
        results = list(dense_tensors([args[0] if name == "setitem" else result]))
        if not results and method not in READERS:
            return result
        is_written = name == "setitem" or (result is args[0] if args else False)
        base = view_base(results[0]) if results and is_written else None
        operation = Operation(
            # From Python 3.13 on, one instruction of `if x == 3` compares and reads the result.
            place=hash((_place_of(frame), name)),
            name=name,
            args=described,
            kwargs=options,
            inputs=inputs,
            base=None if base is None else (self._refs.get(base), self._new_ref(base)),
            outputs=list(map(self._new_ref, results)),
            numbers=_whole_numbers(results[0]) if results else result,
            line="" if results else line_of(frame),
        )
        self.operations.append(operation)
        return result

    def _new_ref(self, tensor: torch.Tensor) -> Ref:
        shape = () if tensor.is_nested else tuple(tensor.shape)
        ref = self._refs[tensor] = Ref(next(self._numbers), shape, tensor.dtype)
        return ref

    def _describe(self, value: Any, inputs: list[Ref]) -> Any:
        if isinstance(value, torch.Tensor):
            if (ref := self._refs.get(value)) is None:
                return Other
            inputs.append(ref)
            return ref
        if isinstance(value, slice):
            value = (value.start, value.stop)
        if isinstance(value, list | tuple):
            return tuple(self._describe(item, inputs) for item in value)
        return value if isinstance(value, PLAIN) else None


def _unpatched(func: Any, caller: FrameType) -> Any:
    """The function that has asked for this call.

    One of torch's that is written in Python hands over whatever has its name now. If the script has
    put a wrapper there, that has run already.
    """
    home = getattr(func, "__globals__", {}).get("__name__", "torch")
    asker = caller.f_back
    if home.partition(".")[0] == "torch" or caller.f_code.co_name != "handle_torch_function":
        return func
    if asker is None or asker.f_code is func.__code__:
        return func
    return FunctionType(asker.f_code, asker.f_globals)


def _place_of(frame: FrameType | None) -> int:
    places = []
    while frame and len(places) < _FRAMES:
        if frame.f_globals.get("__name__", "").startswith("thinwire."):
            break
        places.append((id(frame.f_code), frame.f_lasti))
        frame = frame.f_back
    return hash(tuple(places))


def _whole_numbers(tensor: torch.Tensor) -> Any:
    if tensor.is_floating_point() or tensor.is_complex() or tensor.numel() > _MAX_NUMBERS:
        return None
    if tensor.is_meta or is_wrapped_by_transform(tensor):  # transformers 4 makes masks by `vmap`
        return None
    return tensor.flatten().tolist()

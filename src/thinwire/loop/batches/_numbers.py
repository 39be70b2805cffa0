"""Collects the numbers that a script takes out of its steps, for `_totals.py` to judge.

A number leaves a step in a variable, or in a call such as `.item()` or `wandb.log`. Only the
script's own code and objects are watched. A library can't know the batch's size, so it counts.
"""

from __future__ import annotations

import contextlib
import heapq
import math
import os
import sys
import time
from argparse import Namespace
from collections import deque
from collections.abc import Iterator
from itertools import islice
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset, Sampler

from thinwire._base import log
from thinwire._base.captures import is_capturing
from thinwire._base.own_code import is_own_module
from thinwire._base.patching import this_thread
from thinwire.loop.base._frames import homes_of, variables_of
from thinwire.loop.batches._feed import Feed
from thinwire.loop.batches._passes import GlobalBatch
from thinwire.loop.batches._totals import Batch, Kind, Number
from thinwire.loop.batches._uses import uses_of
from thinwire.loop.core._division import Cause, Obstacle
from thinwire.loop.observer._compiler import uncompiled

_WATCHED = 16
"""Batches that are watched with equal sizes, and again whenever the sizes differ clearly more."""

_DEPTH = 4
"""Attributes and items that are followed from a variable, as in `self.meters["hits"].sum`."""

_MOST_ITEMS = 256
"""Of one dict or object. Only a sequence's first `_FEW` are variables, and its new ones count."""

_FEW = 8
_MOST_VALUES = 1 << 16
"""Of an array that may hold counts, such as a confusion matrix."""

_READS = (torch.Tensor.item, torch.Tensor.tolist, torch.Tensor.numpy, float, int, print, str)
_FORMAT = torch.Tensor.__format__.__code__
_monitoring: Any = getattr(sys, "monitoring", None)
"""Python 3.11 lacks it, so only variables are watched there."""


class NumberWatch:
    """Follows one training from one batch's first forward pass to the next one's. It never waits
    for a GPU before `report`, and costs nothing between the watched batches.

    Attributes:
        doubt: is set if the script couldn't be watched.
    """

    def __init__(self, feed: Feed, rank: int):
        self.doubt: Obstacle | None = None
        self._feed = feed
        self._rank = rank
        self._thread = this_thread()
        self._is_on = False
        self._tool: int | None = None
        self._callees: set[CodeType] = set()
        self._ratios = [0.0] * _WATCHED  # of the most unequal batches that were watched
        self._last: GlobalBatch | None = None
        self._own = 0
        self._began = 0.0
        self._was_elsewhere = False
        self._values: dict[str, Any] = {}  # of the batch under way
        self._before: dict[str, Any] = {}
        self._lists: dict[str, tuple[int, int, int]] = {}  # the length, and the ids of both ends
        self._numbers: dict[str, tuple[Kind, bool, Any]] = {}  # with the code that may use them
        self._batches: list[tuple[Batch, dict[str, Any], dict[str, Any]]] = []

    def is_due(self) -> bool:
        """Whether the batch that begins is watched. If it isn't, the watch stops."""
        batch = self._feed.global_batch
        if batch is not None and batch.is_full and not batch.is_taken_over:
            ratio = max(batch.sizes) / min(batch.sizes)
            least = self._ratios[0]
            if not least or ratio > 1.25 * least or ratio > least == 1:
                heapq.heapreplace(self._ratios, ratio)
                return True
        self.stop()
        return False

    def on_batch(self, model: torch.nn.Module, is_elsewhere: bool) -> None:
        """A batch's first forward pass begins, maybe after an evaluation or in a new epoch."""
        last, batch = self._last, self._feed.global_batch
        assert batch is not None
        self._own = batch.sizes[self._rank]
        seconds = time.perf_counter() - self._began
        with self._doubting():
            self._read_variables(model)
        # What comes before every batch, such as a pass without gradients, belongs to the step.
        is_usual = self._is_on and (self._was_elsewhere or not is_elsewhere)
        has_same_sizes = last is None or last.sizes == batch.sizes
        if is_usual and last is not None and has_same_sizes:
            self._batches.append(
                (Batch(last.position, self._own, seconds), self._values, self._before)
            )
        self._before = self._values if has_same_sizes else {}
        self._values = {}
        self._last = batch
        self._was_elsewhere = is_elsewhere and self._is_on
        self._is_on = True
        if _monitoring is not None and self._tool is None:
            self._tool = next(x for x in (4, 3, 2, 1) if _monitoring.get_tool(x) is None)
            _monitoring.use_tool_id(self._tool, "thinwire")
            _monitoring.register_callback(self._tool, _monitoring.events.CALL, self._on_call)
            _monitoring.register_callback(self._tool, _monitoring.events.PY_START, self._on_start)
            _monitoring.set_events(self._tool, _monitoring.events.CALL)
        self._began = time.perf_counter()

    def on_sent(self, arguments: tuple[Any, ...]) -> None:
        """The script gives these to a collective."""
        if self._is_on:
            with self._doubting():
                self._take(self._unique("sent"), arguments, Kind.SENT, None, 3, None)

    def stop(self) -> None:
        """Watch no further call, until the next `on_batch`."""
        self._is_on = False
        if self._tool is not None:
            _monitoring.set_events(self._tool, 0)
            while self._callees:
                _monitoring.set_local_events(self._tool, self._callees.pop(), 0)
            for event in (_monitoring.events.CALL, _monitoring.events.PY_START):
                _monitoring.register_callback(self._tool, event, None)
            _monitoring.free_tool_id(self._tool)
            self._tool = None

    def report(self) -> tuple[list[Batch], dict[str, Number]]:
        """The batches since the last report, and the numbers that weren't constant in them."""
        batches, self._batches = self._batches, []
        numbers = {}
        for name, (kind, is_float, code) in self._numbers.items() if batches else ():
            values = []
            for batch, now, before in batches:
                if name in now and (name in before or not kind.is_variable):
                    value = abs(float(now[name]))
                    change = value - abs(float(before[name])) if kind.is_variable else value
                    values += [(batch.position, value, change)] if np.isfinite(change) else []
            if any(change or not kind.is_variable for _, _, change in values):
                label = name.rpartition(".")[2].partition("#")[0]
                with self._doubting():
                    numbers[name] = Number(kind, is_float, uses_of(label, code), values)
        return [batch for batch, _, _ in batches], numbers

    @contextlib.contextmanager
    def _doubting(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            log.tolerated("watching the script's numbers", error)
            self.doubt = Obstacle("the script's numbers can't be watched", Cause.DOUBT)

    def _read_variables(self, model: torch.nn.Module) -> None:
        seen: set[int] = set()
        # Of a recursive function's frames, only the outermost counts.
        frames = {frame.f_code: frame for frame in _stack() if is_own_module(frame.f_globals)}
        for code, frame in reversed(frames.items()):
            for name, value in _items(
                dict(reversed(variables_of(frame))), None
            ):  # a local one wins
                is_local = name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars)
                path = f"{os.path.basename(code.co_filename)}:{code.co_name * is_local}.{name}"
                user = code if is_local else code.co_filename
                self._take(path, value, Kind.VARIABLE, user, _DEPTH, seen)
        self._take(f"{type(model).__name__}:.self", model, Kind.VARIABLE, None, _DEPTH, seen)

    @uncompiled
    def _on_call(self, code: CodeType, _: int, callee: Any, first: Any) -> Any:
        frame: Any = sys._getframe(2 if code is _FORMAT else 1)
        is_forked = this_thread()[0] != self._thread[0]  # a loader's worker never hears of `stop`
        if is_forked or not is_own_module(frame.f_globals):
            return None if code is _FORMAT else _monitoring.DISABLE
        callee = callee.__func__ if type(callee) is MethodType else callee
        if type(callee) is FunctionType:
            # Its further arguments show only when it has begun.
            is_new = callee.__code__ not in self._callees and not is_own_module(callee.__globals__)
            if is_new and self._tool is not None:
                self._callees.add(callee.__code__)
                _monitoring.set_local_events(
                    self._tool, callee.__code__, _monitoring.events.PY_START
                )
        elif any(callee is read for read in _READS):
            self._hand_over(frame, first, Kind.READ)
        return None

    @uncompiled
    def _on_start(self, *_: Any) -> None:
        frame = sys._getframe(1)
        if frame.f_back is not None and is_own_module(frame.f_back.f_globals):
            self._hand_over(frame.f_back, dict(frame.f_locals), Kind.VARIABLE)

    def _hand_over(self, frame: FrameType, value: Any, kind: Kind) -> None:
        if this_thread() == self._thread and not (self._feed.is_loading or is_capturing()):
            with self._doubting():
                place = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
                self._take(self._unique(place), value, kind, None, 3, None)

    def _unique(self, place: str) -> str:
        """A line may make several calls. Of a loop's, only the first few count."""
        names = (f"{place}#{count}" for count in range(_FEW))
        name = next((name for name in names if name not in self._values), "")
        self._values[name] = None
        return name and f"{name}."

    def _take(
        self, name: str, value: Any, kind: Kind, code: Any, depth: int, seen: set[int] | None
    ) -> None:
        """Note a number, or those in a container. `seen` is None for a call's arguments."""
        # By `type`, since `isinstance` would wake a lazy module or a proxy.
        cls = type(value)
        if not name or cls in (str, bool) or (kind is Kind.KEPT and _are_indices(value)):
            return
        if issubclass(cls, int | float | np.number):
            self._note(name, value, kind, code)
        elif cls is torch.Tensor or cls is np.ndarray:
            self._take_array(name, value, kind, code, is_argument=seen is None)
        elif depth and id(value) not in (seen or ()):
            if not issubclass(cls, dict | list | tuple | deque):
                home = next(homes_of(value), {})
                is_plain = cls in (SimpleNamespace, Namespace)
                is_entered = is_plain or is_own_module(home)
                if seen is None or not is_entered or issubclass(cls, Dataset | Sampler):
                    return
                code = code if is_plain else home.get("__file__")  # a notebook has none
            if seen is not None:
                seen.add(id(value))
            for key, item in _items(value, _MOST_ITEMS):
                self._take(f"{name}.{key}", item, kind, code, depth - 1, seen)
            if seen is not None and issubclass(cls, dict | list | deque):
                self._take_new(name, value, code)

    def _take_new(self, name: str, holder: Any, code: Any) -> None:
        """What the last batch has added to a list or a dict."""
        entries: Any = dict.values(holder) if isinstance(holder, dict) else holder
        first, last = next(iter(entries), None), next(reversed(entries), None)
        now = len(holder), id(first), id(last)
        length, first_id, _ = before = self._lists.get(name, now)
        self._lists[name] = now
        count = len(holder) - length
        if type(holder) is deque and len(holder) == holder.maxlen:
            count = max(count, int(now != before))
        elif length and id(first) != first_id:
            return  # each step makes its own list
        if count > 0:
            self._take(name, last, Kind.KEPT, code, 2, None)
            self._note(f"{name}#values", count * _count_values(last), Kind.VALUES, code)

    def _take_array(self, name: str, array: Any, kind: Kind, code: Any, is_argument: bool) -> None:
        is_tensor = isinstance(array, torch.Tensor)
        if not _holds_real_numbers(array):
            return
        size = math.prod(array.shape)
        if not 0 < size <= _MOST_VALUES or (size > 1 and array.shape[0] == self._own):
            return
        if kind is Kind.VARIABLE and (size > 1 or (is_tensor and array.requires_grad)):
            kind = Kind.INNER
        elif kind is Kind.VARIABLE and is_argument:
            kind = Kind.READ
        if kind is Kind.READ and is_tensor and size == 1 and not array.is_floating_point():
            kind = Kind.INTEGER
        values: Any = (array.detach() if is_tensor else array).reshape(-1)
        if size <= _FEW:
            for index, value in enumerate(values.clone() if is_tensor else values.copy()):
                self._note(f"{name}.{index}" if size > 1 else name, value, kind, code)
        elif not is_argument:
            self._note(name, (values.float() if is_tensor else values).sum(), kind, code)

    def _note(self, name: str, value: Any, kind: Kind, code: Any) -> None:
        self._values[name] = value
        self._numbers[name] = kind, isinstance(value, float), code


def _items(value: Any, most: int | None) -> list[tuple[Any, Any]]:
    if issubclass(type(value), list | tuple | deque):
        return list(enumerate(islice(value, _FEW)))
    if not issubclass(type(value), dict):
        getter = type if issubclass(type(value), type) else object
        has_dict = issubclass(type(value), ModuleType) or type(value).__dictoffset__
        value = getter.__getattribute__(value, "__dict__") if has_dict else {}
    items = list(dict.items(value) if isinstance(value, dict) else value.items())[:most]
    # Python's own entries count other things, as `__warningregistry__` does.
    return [(key, x) for key, x in items if type(key) in (str, int) and str(key)[:2] != "__"]


def _holds_real_numbers(array: torch.Tensor | np.ndarray) -> bool:
    if isinstance(array, np.ndarray):
        return array.dtype.kind in "iuf"
    is_dense = array.layout == torch.strided and not (array.is_meta or array.is_nested)
    return is_dense and not array.is_complex() and array.dtype != torch.bool


def _are_indices(value: Any) -> bool:
    """Whether it only names samples, by many whole numbers that all differ."""
    is_long = type(value) is list and len(value) >= _FEW // 2
    return is_long and all(type(x) is int for x in value) and len(set(value)) == len(value)


def _count_values(entry: Any) -> int:
    if _are_indices(entry):
        return 0
    if issubclass(type(entry), dict | list | tuple):
        inner = dict.values(entry) if isinstance(entry, dict) else entry
        return sum(map(_count_values, inner))
    is_array = type(entry) in (torch.Tensor, np.ndarray)
    return len(entry) if is_array and entry.ndim else 1


def _stack() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        yield frame
        frame = frame.f_back

"""All that a model's gradient can depend on, apart from its inputs.

That is its parameters and buffers, the attributes of its modules, parameters and settings, and what
the script's functions among all these can reach. Joiners follow this state, and what a call changes
in it are that call's effects.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import hashlib
import itertools
import operator
import types
from collections.abc import Iterable
from typing import Any, cast

import torch
from torch import nn

from thinwire._base.torch_internals import SCRIPTED, BatchNorm, scripted_attributes
from thinwire.share._script.adapters import with_adapters
from thinwire.share._script.bulk import all_equal, shape_of
from thinwire.share._script.libraries import attributes_of, slots_of
from thinwire.share._script.marks import (
    SMALL,
    Absent,
    Array,
    Code,
    Drawn,
    Kept,
    Path,
    differences,
    same,
)
from thinwire.share._script.modules import Modules, read_modules, unwrapped
from thinwire.share._script.placeholders import original_of
from thinwire.share._script.reading import HOOKS, OUTSIDE, Reading
from thinwire.share._script.trees import plain_data

_BY_ATTRIBUTE = (type, types.CellType, *SCRIPTED)
"""Holders that have no table to write to."""

_USUAL_THRESHOLD = 10
"""Python's, for the oldest generation. Another one is the script's choice."""


def postpone_full_collections() -> None:
    """The marks that outlive a few calls would cause a full collection every few dozen calls.

    A training under `python` has next to none, and a card stands still during each.
    """
    youngest, middle, oldest = gc.get_threshold()
    if oldest == _USUAL_THRESHOLD:
        gc.set_threshold(youngest, middle, 30 * oldest)


class State(Reading):
    """A model's state at one moment, which can be compared with a later one and restored."""

    @property
    def params(self) -> list[torch.Tensor]:
        """The trained parameters."""
        return list(self.trained.values())

    @property
    def device(self) -> torch.device:
        """Where the model computes."""
        return next(itertools.chain(self.trained.values(), self.roots[""].parameters())).device

    @property
    def tensors(self) -> dict[Path, torch.Tensor]:
        """The dense tensors that aren't trained."""
        return {path: self.objects[path] for path in self._memory}

    @property
    def statistics(self) -> list[torch.Tensor]:
        """The running means and variances of `norms`."""
        pairs = ((norm.running_mean, norm.running_var) for norm in self.norms)
        return [tensor for pair in pairs for tensor in pair if tensor is not None]

    @property
    def structure(self) -> str:
        """The model's `structure_of`, without reading its modules again."""
        params = [*self.trained.values()]
        params += [x for x in self._leaves.values() if isinstance(x, nn.Parameter)]
        with contextlib.suppress(RuntimeError):  # a lazy module's shape, before its first call
            # An update has seen all but the shapes.
            if self._structure and all_equal(params, shape_of, self._structure[0]):
                return self._structure[1]
        shapes = [x.shape for x in params if not nn.parameter.is_lazy(x)]
        if self._structure is None or self._structure[0] != shapes:
            self._structure = shapes, _structure_of(self._tree)
        return self._structure[1]

    def again(self) -> State:
        """The same model's state now."""
        return State(self.roots, self._untrained)

    def changes(self, later: State | None = None) -> dict[Path, Any]:
        """The new marks of all that has changed since this moment, until now or a later state."""
        now = later or self.again()
        paths = differences(self.marks, now.marks)
        changes = {path: now.marks.get(path, Absent) for path in paths}
        for path, param in self.trained.items():
            if now.trained.get(path, param) is not param:
                changes[path] = Code("another parameter")
        return changes

    def is_data(self, path: Path) -> bool:
        """Whether a tensor may well be the script's data: a large one that no module holds."""
        is_outside = path[0].startswith("<") and not path[0].startswith(OUTSIDE)
        return is_outside and self.objects[path].numel() > SMALL

    def get(self, path: Path) -> Any:
        """The present value at a path, or `Absent`."""
        holder = self.holder(path[:-1])
        if isinstance(holder, dict):
            return holder.get(path[-1], Absent)
        if isinstance(holder, list | tuple):
            return holder[path[-1]] if path[-1] in range(len(holder)) else Absent
        if path[:-1] in self.inner:  # a library may compute a missing attribute, and keep it
            return attributes_of(holder).get(path[-1], Absent)
        return getattr(holder, str(path[-1]), Absent)

    def put(self, path: Path, value: Any) -> None:
        """Assign to a path, if this host has its holder. `Absent` deletes."""
        holder = self.holder(path[:-1])
        key = path[-1]
        if holder is Absent or (value is Absent and self.get(path) is Absent):
            return
        if isinstance(holder, tuple):
            return
        if isinstance(holder, nn.Module) and not isinstance(holder, _BY_ATTRIBUTE):
            tables = (vars(holder)["_parameters"], vars(holder)["_buffers"])
            holder = next((table for table in tables if key in table), vars(holder))
        elif slot := slots_of(type(holder)).get(key):
            return slot.__delete__(holder) if value is Absent else slot.__set__(holder, value)
        elif not isinstance(holder, (dict, list, *_BY_ATTRIBUTE)):
            holder = getattr(holder, "__dict__", {})
        if isinstance(holder, list):
            holder[key : key + 1] = [] if value is Absent else [value]
        elif isinstance(holder, _BY_ATTRIBUTE):
            delattr(holder, key) if value is Absent else setattr(holder, key, value)
        elif value is Absent:
            cast(dict[Any, Any], holder).pop(key, None)
        else:
            cast(dict[Any, Any], holder)[key] = value
            if key in attributes_of(holder):  # Diffusers' settings have each value twice
                attributes_of(holder)[key] = value
        if len(path) > 2 and path[1] in scripted_attributes(self.holder(path[:1])):
            self.put(path[:-1], holder)  # TorchScript hands out copies of its containers

    def restore(self, paths: Iterable[Path] | None = None) -> list[Path]:
        """Undo the changes since this moment. Returns the large values that stay overwritten."""
        lost = []
        for path in self.changes() if paths is None else paths:
            mark = self.marks.get(path, Absent)
            value = self.trained.get(path, self.objects.get(path, mark))
            if not self._restore_contents(path, mark, value):
                lost += [path] if self.get(path) is value else []
            # Trained weights and a batch norm's statistics exist without a mark.
            is_statistic = isinstance(self.holder(path[:-1]), BatchNorm)
            if path[:-1] in self._contents or path[-1] == HOOKS:
                continue  # it has come back with its list, or is no attribute
            is_unmarked = is_statistic or isinstance(self.get(path), nn.Parameter)
            if mark is not Absent or path in self.trained or not is_unmarked:
                self.put(path, value)
        return lost

    def _restore_contents(self, path: Path, mark: Any, value: Any) -> bool:
        """Undo what was written into an object. False if too little of it was kept."""
        if isinstance(mark, Kept):
            if isinstance(value, nn.Parameter) and path in self._memory:
                value.data = self._memory[path]
            if mark.is_whole and not same(mark, Kept(value)):
                if value.shape != mark.values.shape:
                    value.resize_as_(mark.values)
                plain_data(value).copy_(mark.values)
        elif isinstance(mark, Array):
            if mark.is_whole and not same(mark, Array(value)):
                value[...] = mark.values
        elif isinstance(mark, Drawn):
            mark.rewind(value)
        elif path in self._contents:
            value.clear()
            fill = value.update if isinstance(value, set | dict) else value.extend
            fill(self._contents[path])
            return True
        return getattr(mark, "is_whole", True)

    def holder(self, path: Path) -> Any:
        """The object that has the values below a path, or `Absent`."""
        if len(path) > 1:
            return original_of(self.get(path))
        for modules in (self.modules, self._outside):
            if path and path[0] in modules:
                return modules[path[0]]
        return self._holders.get(path, Absent)


def structure_of(model: nn.Module) -> str:
    """A digest of the modules' names and classes, and of the parameters' names and shapes."""
    return _structure_of(with_adapters(read_modules(unwrapped(model))))


def _structure_of(tree: Modules) -> str:
    shapes = [
        (name, key, *param.shape)
        for name, module in tree.having("_parameters")
        for key, param in vars(module)["_parameters"].items()
        if param is not None and not nn.parameter.is_lazy(param)
    ]
    classes = map(operator.attrgetter("__name__"), map(type, tree.modules))
    return _digest_of((*tree.names, *classes, *shapes))


@functools.lru_cache(maxsize=8)
def _digest_of(parts: tuple[Any, ...]) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()

"""Reads the thousands of modules of a large model in a few loops that run in C.

Only the *layout* is remembered from one reading to the next: the modules' names, and the names of
their attributes. Each reading verifies the layout and fetches every value anew, so nothing can be
stale. A layout keeps no module alive.
"""

from __future__ import annotations

import operator
import weakref
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass
from itertools import chain, compress, repeat
from typing import Any

from torch import nn

from thinwire._base.torch_internals import HOOK_TABLES, behind_trace, scripted_attributes
from thinwire.share._script.snapshot import Places

_OWN_TABLES = frozenset(vars(nn.Module())) - {"training"} | {"_flat_weights", "_flat_weight_refs"}

CALL_HOOKS = tuple(key for key in HOOK_TABLES if key.endswith("_hooks") and "state_dict" not in key)
"""The tables of the hooks that a pass runs."""

_call: Any = operator.call
_children_of = operator.itemgetter("_modules")
_hooks_of = operator.itemgetter(*CALL_HOOKS)


@dataclass(frozen=True)
class Modules:
    """A module and those inside it, in the order of `named_modules`.

    Attributes:
        tables: Each module's `vars`.
        paths: The module's name and the key of each attribute that isn't one of torch's tables.
        values: The value at each of these paths.
    """

    names: Sequence[str]
    modules: Sequence[nn.Module]
    tables: Sequence[dict[str, Any]]
    paths: Sequence[tuple[str, str]]
    values: Sequence[Any]

    def having(self, key: str) -> Iterator[tuple[str, nn.Module]]:
        """The modules that have something in this table, such as "_buffers"."""
        return self._where(map(dict.get, self.tables, repeat(key)))

    def add_to(self, places: Places) -> None:
        """Note where these modules, their attributes, tensors and hooks were found."""
        prefixes = list(zip(self.names))
        places.add_tables(self.tables, prefixes)
        places.add_field(self.modules, "__class__")
        places.add_field(self.modules, "__dict__")
        for key in ("_buffers", "_modules", "_parameters", *CALL_HOOKS):
            inner = map(dict.get, self.tables, repeat(key), repeat({}))
            places.add_tables(inner, prefixes if key == "_buffers" else ())

    def with_hooks(self) -> Iterator[tuple[str, nn.Module]]:
        """The modules that have a hook."""
        try:
            return self._where(list(map(any, map(_hooks_of, self.tables))))
        except KeyError:  # a module that an older torch has pickled
            return self._where(any(map(table.get, CALL_HOOKS)) for table in self.tables)

    def parameters(self) -> Iterator[nn.Parameter]:
        """All parameters. One that is shared comes several times."""
        tables = filter(None, map(dict.get, self.tables, repeat("_parameters")))
        return (param for table in tables for _, param in table.items() if param is not None)

    def _where(self, flags: Iterable[object]) -> Iterator[tuple[str, nn.Module]]:
        return compress(zip(self.names, self.modules, strict=True), flags)


class _Layout:
    def __init__(self, named: dict[str, nn.Module]):
        tables = list(map(vars, named.values()))
        keys = [[key for key in table if key not in _OWN_TABLES] for table in tables]
        self._names = list(named)
        self._references = list(map(weakref.ref, named.values()))
        self._sizes = list(map(len, tables))
        self._children = _children(tables)
        self._paths = [(name, key) for name, own in zip(named, keys, strict=True) for key in own]
        self._getters = list(map(_getter, keys))

    def read(self) -> Modules | None:
        """None if a module or an attribute has come, gone or moved."""
        modules: list[Any] = list(map(_call, self._references))
        try:
            tables: list[Any] = list(map(vars, modules))  # which fails for a module that is gone
            if list(map(len, tables)) != self._sizes or _children(tables) != self._children:
                return None
            values = list(chain.from_iterable(map(_call, self._getters, tables)))
        except (TypeError, KeyError):
            return None
        return Modules(self._names, modules, tables, self._paths, values)


_layouts: weakref.WeakKeyDictionary[nn.Module, dict[str, _Layout]] = weakref.WeakKeyDictionary()


def read_modules(
    root: nn.Module, prefix: str = "", visited: Set[nn.Module] = frozenset()
) -> Modules:
    """The modules that `root.named_modules(visited, prefix)` gives, and those behind traced ones.

    `visited` isn't changed.
    """
    layouts = _layouts.setdefault(root, {})
    layout = layouts.get(prefix)
    known = layout.read() if layout else None
    # A class may define `==`, so the layout may be that of another root.
    if known and known.modules[0] is root and (not visited or visited.isdisjoint(known.modules)):
        return known
    layouts.pop(prefix, None)
    named = dict(root.named_modules(set(visited), prefix))
    for name, module in list(named.items()):
        if (scripted := behind_trace(module)) is not None:
            named[f"{name}.traced".lstrip(".")] = scripted
    tables = list(map(vars, named.values()))
    if _is_whole_tree(root, named.values()):
        layouts[prefix] = _Layout(named)
    items = [
        ((name, key), value)
        for name, module in named.items()
        for key, value in (vars(module) | scripted_attributes(module)).items()
        if key not in _OWN_TABLES
    ]
    paths = [path for path, _ in items]
    return Modules(list(named), list(named.values()), tables, paths, [x for _, x in items])


def _is_whole_tree(root: nn.Module, modules: Iterable[nn.Module]) -> bool:
    """Whether the modules' tables of children alone say which modules there are."""
    own = {id(module): module for module in modules}
    return id(root) in own and all(
        type(module).named_modules is nn.Module.named_modules
        and isinstance(children := vars(module).get("_modules"), dict)
        and all(child is None or id(child) in own for child in children.values())
        for module in own.values()
    )


def _children(tables: Sequence[dict[str, Any]]) -> tuple[list[int], list[str], list[int]]:
    """Each module's number of children, and all their keys and ids."""
    children = list(map(_children_of, tables))
    filled = list(filter(None, children))
    values = chain.from_iterable(map(operator.methodcaller("values"), filled))
    return list(map(len, children)), list(chain.from_iterable(filled)), list(map(id, values))


def _getter(keys: Sequence[str]) -> Any:
    """As `operator.itemgetter`, which gives no tuple for fewer than two keys."""
    if len(keys) > 1:
        return operator.itemgetter(*keys)
    return (lambda table, key=keys[0]: (table[key],)) if keys else lambda _: ()


def unwrapped(model: nn.Module) -> nn.Module:
    """The model inside the wrappers that a script may add on one machine only."""
    while isinstance(model, nn.DataParallel) or type(model).__name__ == "OptimizedModule":
        model = next(model.children())
    return model

"""Sees the calls of a library's public functions, also where a script has imported them by name."""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from types import ModuleType
from typing import Any, TypeAlias

import torch

Around: TypeAlias = Callable[..., Any]
"""Called as `around(name, plain, *args, **kwargs)` in place of a function."""

_wrappers: dict[Any, Callable[..., Any]] = {}
"""By plain function. A module that imports a wrapper keeps it, so each is made only once."""

_arounds: dict[Any, list[Around]] = {}
"""By wrapper."""

_Place: TypeAlias = tuple[dict[str, Any], str, Callable[..., Any]]
"""A module's names, one of them, and the wrapper that belongs there."""

_found: dict[Any, dict[str, list[_Place]]] = {}
"""By the wrappers of one `intercept` and by module. Searching thousands of modules is slow."""


def intercept(home: ModuleType, names: Iterable[str], around: Around) -> Callable[[], None]:
    """Route calls of a module's functions through `around`; returns how to stop.

    Calls from thinwire itself, from other threads and from forked children are not routed. Names
    that the module lacks are left out.
    """
    place = this_thread()

    def here(name: str, plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        call = functools.partial(around, name, plain) if this_thread() == place else plain
        return call(*args, **kwargs)

    wrappers = [_wrapper_of(name, getattr(home, name)) for name in names if hasattr(home, name)]
    for wrapper in wrappers:
        _arounds[wrapper].append(here)
    for names_there, key, wrapper in _places(home, wrappers):
        if names_there.get(key) is vars(wrapper)["__wrapped__"]:
            names_there[key] = wrapper

    def stop() -> None:
        for wrapper in wrappers:
            _arounds[wrapper].remove(here)
        for names_there, key, wrapper in _places(home, wrappers):
            if names_there.get(key) is wrapper and not _arounds[wrapper]:
                names_there[key] = vars(wrapper)["__wrapped__"]

    return stop


def this_thread() -> tuple[int, int]:
    """Tells the caller from other threads and from forked children."""
    return os.getpid(), threading.get_ident()


def _wrapper_of(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    if function in _arounds:
        return function
    if function not in _wrappers:

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling():
                return function(*args, **kwargs)
            call = function
            if not sys._getframe(1).f_globals.get("__name__", "").startswith("thinwire."):
                for around in _arounds[wrapper]:
                    call = functools.partial(around, name, call)
            return call(*args, **kwargs)

        _wrappers[function], _arounds[wrapper] = wrapper, []
    return _wrappers[function]


def _places(home: ModuleType, wrappers: Sequence[Callable[..., Any]]) -> list[_Place]:
    """Where modules name these functions, wrapped or not. torch's own modules are left out, so that
    a function which calls another is seen once."""
    found = _found.setdefault(tuple(wrappers), {})
    meant = {id(x): each for each in wrappers for x in (each, vars(each)["__wrapped__"])}
    for name, module in list(sys.modules.items()):
        # A script may import anything at any time; a library has done so when it is loaded.
        due = name not in found or name == "__main__" or module is home
        if (
            due
            and issubclass(type(module), ModuleType)
            and (module is home or name[:6] != "torch.")
        ):
            names = ModuleType.__getattribute__(module, "__dict__")  # a lazy module stays unloaded
            named = () if meant.keys().isdisjoint(map(id, names.values())) else list(names.items())
            found[name] = [(names, key, meant[id(x)]) for key, x in named if id(x) in meant]
    return [place for places in found.values() for place in places]

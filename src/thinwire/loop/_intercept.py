"""Sees the calls of a library's public functions, also where a script has imported them by name."""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Callable, Iterable
from types import FunctionType, MethodType, ModuleType
from typing import Any, TypeAlias

import torch

Around: TypeAlias = Callable[..., Any]
"""Called as `around(name, plain, *args, **kwargs)` in place of a function."""

_wrappers: dict[Any, Callable[..., Any]] = {}
"""By plain function. A module that imports a wrapper keeps it, so each is made only once."""

_arounds: dict[Any, list[Around]] = {}
"""By wrapper."""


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
    _rebind(home, {vars(wrapper)["__wrapped__"]: wrapper for wrapper in wrappers})

    def stop() -> None:
        for wrapper in wrappers:
            _arounds[wrapper].remove(here)
        _rebind(home, {each: vars(each)["__wrapped__"] for each in wrappers if not _arounds[each]})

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


def _rebind(home: ModuleType, new: dict[Any, Any]) -> None:
    """Replace functions wherever a module names them. torch's own modules keep theirs, so that a
    function which calls another is seen once."""
    for name, module in list(sys.modules.items()) if new else ():
        if issubclass(type(module), ModuleType) and (module is home or name[:6] != "torch."):
            names = ModuleType.__getattribute__(module, "__dict__")  # a lazy module stays unloaded
            for key, value in list(names.items()):
                kind = type(value)
                if kind is FunctionType or (kind is MethodType and module is home):
                    names[key] = new.get(value, value)

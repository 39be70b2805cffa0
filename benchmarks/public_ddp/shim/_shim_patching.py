"""Changes a module when the program imports it, so that imports keep their order and their cost."""

from __future__ import annotations

import functools
import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

Change = Callable[[Any], None]


class _Finder:
    """Lets the other finders find one module, and changes it once it has run."""

    def __init__(self, name: str, change: Change):
        self._name = name
        self._change = change
        self._is_searching = False

    def find_spec(self, name: str, *_: Any) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        if spec is not None and spec.loader is not None:
            wrap(spec.loader, "exec_module", self._run)
        return spec

    def _run(self, plain: Any, module: ModuleType) -> None:
        plain(module)
        self._change(module)


def after_import(name: str, change: Change) -> None:
    sys.meta_path.insert(0, _Finder(name, change))


def wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Replace a function or method by `around`, which gets the original as its first argument."""
    plain = getattr(owner, name)

    @functools.wraps(plain)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return around(plain, *args, **kwargs)

    setattr(owner, name, wrapper)


def ignore_argument(owner: Any, name: str, argument: str) -> None:
    """Let a function accept a keyword that an older version of its library had."""

    def without(plain: Any, *args: Any, **kwargs: Any) -> Any:
        kwargs.pop(argument, None)
        return plain(*args, **kwargs)

    wrap(owner, name, without)


def add_module(name: str, **members: Any) -> None:
    """Stand in for a module that is not installed."""
    module = ModuleType(name)
    # Libraries that look for optional packages refuse a module without a spec.
    module.__spec__ = ModuleSpec(name, None)
    vars(module).update(members)
    sys.modules[name] = module

"""Dataclasses whose methods are generated when the class is first used.

`dataclasses` compiles each method from text, which takes about a millisecond for a class. `share`
loads a hundred of them, and a run without joiners uses few.

This is for private classes without `slots` and without a `__new__`. Until its first instance is
made or its fields are asked for, such a class has no signature.
"""

from __future__ import annotations

import dataclasses
import functools
import threading
from typing import TYPE_CHECKING, Any

__all__ = ["build_dataclasses", "dataclass"]

_unbuilt: dict[type, _Unbuilt] = {}
_is_lazy = True


def build_dataclasses() -> None:
    """Build all classes now, and later ones at once, so that no timed work pays for them."""
    global _is_lazy
    _is_lazy = False
    for unbuilt in list(_unbuilt.values()):
        unbuilt.build()


class _Unbuilt:
    """Stands for `__dataclass_fields__`, which subclasses, `fields` and msgspec ask for."""

    def __init__(self, cls: type, options: dict[str, bool]):
        self._class = cls
        self._options = options
        self._lock = threading.Lock()

    def __get__(self, instance: object, owner: type) -> object:
        self.build()
        return vars(self._class)["__dataclass_fields__"]

    def build(self) -> None:
        with self._lock:
            if self._class in _unbuilt:
                dataclasses.dataclass(self._class, **self._options)
                del _unbuilt[self._class]


def _lazy_dataclass(
    cls: Any = None, /, *, eq: bool = True, frozen: bool = False, kw_only: bool = False
) -> Any:
    options = {"eq": eq, "frozen": frozen, "kw_only": kw_only}
    if cls is None:
        return functools.partial(_lazy_dataclass, **options)
    if not _is_lazy:
        return dataclasses.dataclass(cls, **options)
    unbuilt = _Unbuilt(cls, options)

    # Not `__init__`, which pickle doesn't call.
    def new(subclass: type, /, *_args: object, **_kwargs: object) -> object:
        if cls in _unbuilt:
            unbuilt.build()
        return object.__new__(subclass)

    cls.__new__ = staticmethod(new)
    cls.__dataclass_fields__ = unbuilt
    _unbuilt[cls] = unbuilt
    return cls


if TYPE_CHECKING:
    from dataclasses import dataclass
else:
    dataclass = _lazy_dataclass

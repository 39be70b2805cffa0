"""Objects that hand out each of their items once, such as iterators, queues and open files.

Their position can't be read, sent or put back. So a *consumable* is known by its protocol, and only
a pass that uses one is kept on the first host (`_checking/consumption.py`).
"""

from __future__ import annotations

import functools
import types
from dataclasses import dataclass
from typing import Any

from thinwire.share._script.globals import is_of_script
from thinwire.share._script.marks import MAX_ITEMS

WRITING = ("write", "writelines", "flush")
"""The methods by which a pass may log to a file that is also open for reading."""

_PROTOCOLS = ("__next__", "get_nowait", "recv", "readline")
"""Those of an iterator, a queue, a connection and a file."""

_METHODS = (types.MethodType, types.BuiltinMethodType, types.MethodWrapperType)


@dataclass(frozen=True)
class Consumable:
    """The mark of any consumable."""


def is_consumable(value: Any) -> bool:
    """Whether it is one, or holds one in a place where no guard could be put."""
    kind = type(value)
    if kind in (list, tuple):
        return len(value) <= MAX_ITEMS and any(map(_gives_items, value))
    if kind is functools.partial:
        return any(map(is_consumable, (value.func, *value.args)))
    if kind in _METHODS:
        return _gives_items(value.__self__) and getattr(value, "__name__", "") not in WRITING
    return _gives_items(value)


def _gives_items(value: Any) -> bool:
    if not _has_protocol(type(value)):
        return False
    try:
        return not hasattr(type(value), "readable") or value.readable()
    except (ValueError, OSError):  # a file that is closed
        return False


@functools.cache
def _has_protocol(kind: type) -> bool:
    """The position of the script's own iterator is in its attributes, which have marks."""
    owners = (base for base in kind.__mro__ if not vars(base).keys().isdisjoint(_PROTOCOLS))
    return any(not is_of_script(base.__module__) for base in owners)

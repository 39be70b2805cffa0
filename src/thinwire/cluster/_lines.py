"""The line on which a key of a TOML text stands. tomllib reads values without their positions."""

from __future__ import annotations

import contextlib
import tomllib
from bisect import bisect_left
from typing import Any

from thinwire.cluster._fields import Path


def line_of(text: str, path: Path) -> int:
    r"""The line of a path in valid TOML or, where it isn't there, of the nearest thing around it.

    That is the first line up to which the text has the path. It is parsed several times, so call
    this only for an error's message.

    >>> line_of("a = [1,\n 2]\n[[b]]\nc = 3", ("a", 1))
    2
    """
    lines = text.split("\n")

    def depth_up_to(count: int) -> int:
        for closing in ("", "]", "]}"):  # the line may lie within a list
            with contextlib.suppress(tomllib.TOMLDecodeError):
                return _depth(tomllib.loads("\n".join([*lines[:count], closing])), path)
        return -1

    def depth_at(index: int) -> int:
        return next(d for d in map(depth_up_to, range(index + 1, len(lines) + 1)) if d >= 0)

    return bisect_left(range(len(lines)), depth_at(len(lines) - 1), key=depth_at) + 1


def _depth(value: Any, path: Path) -> int:
    """How many of the path's keys exist."""
    for depth, key in enumerate(path):
        try:
            value = value[key]
        except (LookupError, TypeError):
            return depth
    return len(path)

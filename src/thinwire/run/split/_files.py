"""Files that a script writes by itself from a split model's weights.

Rank 0's file holds all values. Another rank can't fetch any. Its `torch.save` keeps placeholders,
which only a split run loads again, and it writes no safetensors file that would need some.
"""

from __future__ import annotations

import functools
import importlib
import os
from collections.abc import Callable
from typing import Any

import torch

from thinwire._base.patching import patch_everywhere
from thinwire.run.split._gradients import live_splits
from thinwire.run.split._leading import leading
from thinwire.run.split._placeholder import (
    allow_pickling,
    placeholders_in,
    stored_placeholder,
    with_values,
)
from thinwire.run.split._telling import say

_CONTENT = ("obj", "tensors")
"""What the writing functions call their first parameter."""


@functools.cache
def patch_files() -> None:
    """Have torch and safetensors take care of placeholders from now on."""
    importlib.import_module("safetensors.torch")
    patch_everywhere("torch", ["save"], _write)
    patch_everywhere("safetensors.torch", ["save_file"], _write)
    patch_everywhere("safetensors.torch", ["save"], _serialize)
    torch.serialization.add_safe_globals([stored_placeholder])


def _content(args: Any, kwargs: dict[str, Any]) -> tuple[Any, Any]:
    """What a call writes, and its other positional arguments."""
    if args:
        return args[0], args[1:]
    return next((kwargs.pop(key) for key in _CONTENT if key in kwargs), None), ()


def _serialize(_: str, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    content, rest = _content(args, kwargs)
    return plain(with_values(content, "safetensors"), *rest, **kwargs)


def _write(name: str, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    splits = live_splits()
    if not splits:
        return plain(*args, **kwargs)
    content, rest = _content(args, kwargs)
    split, file = splits[-1], rest[0] if rest else kwargs.get("f", kwargs.get("filename"))
    file = file if isinstance(file, str | os.PathLike) else None  # or else a stream
    if (rank := split.channel.rank) == 0:
        content = with_values(content, "a file")
        # Ranks on this machine may write their part under the same name. They come first.
        if file and split.has_fetched and not split.channel.interrupted:
            with leading(split, "writing a file"):
                pass
    elif placeholders := placeholders_in(content):
        _say_once(rank, name == "save", placeholders[0].origin.describe(), str(file or "file"))
        if name != "save":
            return None
        with allow_pickling():
            return plain(content, *rest, **kwargs)
    return plain(content, *rest, **kwargs)


_said: list[None] = []


def _say_once(rank: int, written: bool, weight: str, file: str) -> None:
    if not _said:
        _said.append(None)
        outcome = (
            f"rank {rank}'s {file} lacks" if written else f"rank {rank} skips {file}: it lacks"
        )
        say(f"{outcome} the values of {weight}, and more. Use the file that rank 0 writes.")

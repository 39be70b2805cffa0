"""Notices when the script reads or writes a parameter's `.grad`."""

from __future__ import annotations

import sys
import weakref
from collections import Counter
from collections.abc import Container, Sequence
from typing import Any, Protocol

import torch
from torch import nn

from thinwire._base.patching import Patch, substitute, this_thread
from thinwire._base.torch_internals import call_uncompiled, never_compile, storage_id, storage_users
from thinwire.share._script.bulk import gradients_of

_PLAIN: Any = torch.Tensor.grad


class Reader(Protocol):
    """Who is told."""

    def on_read(self, is_clearing: bool) -> None:
        """Called before the script gets at the gradient, be it only to clear it."""


class Reads:
    """`.grad` is a property only while somebody waits for its next use."""

    def __init__(self) -> None:
        self._watched: weakref.WeakKeyDictionary[Reader, Container[int]]
        self._watched = weakref.WeakKeyDictionary()
        self._patches: list[Patch] = []
        self._thread = this_thread()

    def watch(self, reader: Reader, ids: Container[int]) -> None:
        """Tell the reader once, when this thread next uses the gradient of one of these ids."""
        self._watched[reader] = ids
        self._thread = this_thread()
        if not self._patches:
            watched = property(self._get, self._set, self._set)
            self._patches = [  # in each step, so without `on` a failing import would cost time
                substitute(f"torch.nn.Parameter.{name}", watched, on=nn.Parameter)
                for name in ("grad", "_grad")
            ]

    def close(self) -> None:
        """Leave torch as it was."""
        while self._patches:
            self._patches.pop()()

    def _get(self, param: nn.Parameter) -> torch.Tensor | None:
        if not torch.compiler.is_compiling():
            call_uncompiled(self._note, param, False)
        return _PLAIN.__get__(param)

    def _set(self, param: nn.Parameter, gradient: torch.Tensor | None = None) -> None:
        if not torch.compiler.is_compiling():
            call_uncompiled(self._note, param, gradient is None)
        _PLAIN.__set__(param, gradient)

    def _note(self, param: nn.Parameter, is_clearing: bool) -> None:
        frame = sys._getframe(3)  # above `call_uncompiled` and the property
        caller = frame.f_globals.get("__name__") or ""
        if caller.startswith("thinwire.share.") or this_thread() != self._thread:
            return
        readers = [reader for reader, ids in self._watched.items() if id(param) in ids]
        for reader in readers:
            del self._watched[reader]
        if not self._watched:
            self.close()
        for reader in readers:
            reader.on_read(is_clearing or frame.f_code.co_name == "zero_grad")


# Compiled code reads `.grad` too. A compiled getter would do so to find its own input.
never_compile(Reads._get)
never_compile(Reads._set)


def has_kept_gradients(params: Sequence[torch.Tensor]) -> bool:
    """Whether the script can get at a gradient without `.grad`: by a variable, or by a view."""
    gradients = [x for x in gradients_of(params) if x is not None]
    if not gradients or any(x.layout != torch.strided for x in gradients):
        return False
    # A gradient that nobody else holds shows the counts that this release of torch has for one.
    holder = nn.Parameter(torch.zeros(1, device="cpu"))
    holder.grad = torch.zeros(1, device="cpu")
    gradients.append(holder.grad)
    *references, usual = map(sys.getrefcount, gradients)
    *users, alone = map(storage_users, gradients)
    sharing = Counter(map(storage_id, gradients))
    return max(references) > usual or any(
        count - alone >= sharing[storage_id(gradient)]
        for count, gradient in zip(users, gradients, strict=False)
    )

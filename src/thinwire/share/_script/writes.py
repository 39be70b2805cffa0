"""Notices when the script is about to write to a frozen weight, as a merge of adapters does."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from thinwire._base.patches import WEIGHT_WRITERS
from thinwire._base.patching import Patch, substitute, this_thread
from thinwire._base.torch_internals import call_uncompiled, never_compile
from thinwire.share._script.state import State

_DATA: Any = torch.Tensor.data


class FrozenWrites:
    """Calls a method once, before the script next gets write access to a model's frozen weight.

    From `watch` until `close`, `.data` and the usual methods that write in place are wrapped for
    all parameters. No such list is complete, so a waiting pass also compares the weights' marks.

    Args:
        on_write: A method, which is held weakly.
        is_paused: Whether a call or a pass is running. Those may use `.data` only to read.
    """

    def __init__(self, on_write: Callable[[], None], is_paused: Callable[[], bool]):
        self._is_paused = is_paused
        self._on_write = weakref.WeakMethod(on_write)
        self._state: State | None = None
        self._ids: set[int] | None = None
        self._patches: list[Patch] = []
        self._thread = this_thread()

    def watch(self, state: State) -> None:
        """Watch the frozen weights that this reading of the model has."""
        self._state = state
        self._ids = None
        self._thread = this_thread()
        if self._patches or not state.frozen:
            return
        names = [name for name in WEIGHT_WRITERS.split() if hasattr(torch.Tensor, name)]
        values: dict[str, Any] = {name: _wrapped(self, name) for name in names}
        values["data"] = property(self._get_data, self._set_data)
        self._patches = [
            substitute(f"torch.nn.Parameter.{name}", value, on=nn.Parameter)
            for name, value in values.items()
        ]

    def close(self) -> None:
        """Leave torch as it was."""
        self._state = None
        while self._patches:
            self._patches.pop()()

    def note(self, param: nn.Parameter) -> None:
        """A wrapper is about to give its caller write access to a parameter.

        It calls this by `call_uncompiled`, so that caller is three frames up.
        """
        if param.requires_grad or self._state is None or this_thread() != self._thread:
            return
        caller = str(sys._getframe(3).f_globals.get("__name__"))
        if caller.startswith("thinwire.") or self._is_paused():
            return
        if self._ids is None:  # only now, since most steps touch no frozen weight
            self._ids = set(map(id, self._state.frozen.values()))
        if id(param) in self._ids:
            self.close()
            if on_write := self._on_write():
                on_write()

    def _get_data(self, param: nn.Parameter) -> torch.Tensor:
        if not torch.compiler.is_compiling():
            call_uncompiled(self.note, param)
        return _DATA.__get__(param)

    def _set_data(self, param: nn.Parameter, data: torch.Tensor) -> None:
        if not torch.compiler.is_compiling():
            call_uncompiled(self.note, param)
        _DATA.__set__(param, data)


def _wrapped(writes: FrozenWrites, name: str) -> Callable[..., Any]:
    plain = getattr(torch.Tensor, name)

    def method(param: nn.Parameter, /, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            call_uncompiled(writes.note, param)
        return plain(param, *args, **kwargs)

    return method


# A compiled getter would call itself to find its own input.
never_compile(FrozenWrites._get_data)
never_compile(FrozenWrites._set_data)

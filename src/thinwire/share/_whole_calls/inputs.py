"""Inputs that need a gradient which nobody reads, as kohya's scripts set for their checkpoints.

Such a gradient isn't computed for a call that is handed over. So its leaves get a class whose
`.grad` tells when the script reads it after all.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch

from thinwire._base.torch_internals import (
    call_uncompiled,
    never_compile,
    no_torch_function,
)
from thinwire.share._calls.graph import PlainLeaf
from thinwire.share._errors import UndividableError
from thinwire.share._pool.workload import Workload
from thinwire.share._script.watcher import Pause
from thinwire.share._whole_calls.owed import OwedGradients

_PLAIN: Any = torch.Tensor.grad


class WatchedInputs:
    """Gives whole calls up once the script reads the gradient of an input.

    After each backward pass, the way calls `watch`, and `note_skipped` if the pass has left such a
    gradient out. Until `forget_last`, a read can still have that gradient computed.
    """

    def __init__(self, workload: Workload, owed: OwedGradients, pause: Pause):
        self._workload = workload
        self._owed = owed
        self._pause = pause
        self._compute_last: Callable[[], None] | None = None
        self._num_skipped = 0

    def watch(self, leaves: Sequence[torch.Tensor]) -> None:
        """Notice when the script next reads the gradient of one of these leaves."""
        if self._workload.is_refused:
            return
        for leaf in leaves:
            if type(leaf) is torch.Tensor:
                leaf.__class__ = _Watched
            vars(leaf)["_thinwire_on_read"] = weakref.WeakMethod(self._on_read)

    def note_skipped(self, compute: Callable[[], None]) -> None:
        """The last pass has given its inputs no gradients. This function would do so."""
        self._compute_last = compute
        self._num_skipped += 1

    def forget_last(self) -> None:
        """Free what computing the last call's gradients would need."""
        self._compute_last = None

    def _on_read(self) -> None:
        compute = self._compute_last
        self._compute_last = None
        reason = "the script reads the gradient of one of its inputs"
        num_lost = self._num_skipped if compute is None else self._num_skipped - 1
        if num_lost:
            reason += (
                ". If that input is from an earlier call than the last, its gradient is missing"
            )
        if not self._workload.is_refused:
            self._workload.refuse(UndividableError(reason))
        if compute is not None:
            with self._pause():
                self._owed.finish_own()
                compute()


def _release(leaf: torch.Tensor) -> Any:
    leaf.__class__ = torch.Tensor
    return vars(leaf).pop("_thinwire_on_read")


class _Watched(PlainLeaf):
    """Computes as a plain tensor, and is copied and saved as one."""

    __torch_function__ = no_torch_function  # pyright: ignore[reportAssignmentType]

    @property
    def grad(self) -> torch.Tensor | None:
        if torch.compiler.is_compiling():
            return _PLAIN.__get__(self)
        if on_read := call_uncompiled(_release, self)():
            call_uncompiled(on_read)
        return self.grad

    @grad.setter
    def grad(self, gradient: torch.Tensor | None) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        _ = self.grad
        _PLAIN.__set__(self, gradient)

    def __reduce_ex__(self, proto: Any) -> Any:
        return self.detach().requires_grad_(self.requires_grad).__reduce_ex__(proto)

    def __deepcopy__(self, memo: Any) -> Any:
        _ = self.grad  # which a copy has too
        return self.__deepcopy__(memo)


never_compile(vars(_Watched)["grad"].fget)

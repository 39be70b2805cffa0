"""A large output whose other rows haven't travelled. They are computed when a script reads it."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

import torch

from thinwire._base.torch_internals import tree_map_only, without_subclasses
from thinwire.share._transport.overlap import METADATA


class Deferred(torch.Tensor):
    """Takes no memory. Code that gets past torch's functions finds NaN, never a wrong number."""

    _placeholder: torch.Tensor
    _compute: Callable[[], torch.Tensor] | None
    _whole: torch.Tensor

    @staticmethod
    def of(placeholder: torch.Tensor, compute: Callable[[], torch.Tensor]) -> Deferred:
        """The placeholder has the output's shape and place in the graph; `compute` its values."""
        deferred = placeholder.as_subclass(Deferred)
        deferred._placeholder = placeholder
        deferred._compute = compute
        return deferred

    def whole(self) -> torch.Tensor:
        """The ordinary tensor."""
        if self._compute is not None:
            with torch.inference_mode(False), torch.enable_grad():
                filled: Any = _Fill.apply(self._placeholder, self._compute())
            self._whole = filled
            self._compute = None
        return self._whole

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func not in METADATA or args[0]._compute is None:
            args, kwargs = tree_map_only(Deferred, Deferred.whole, (args, kwargs))
        with without_subclasses():
            return func(*args, **(kwargs or {}))

    def __reduce_ex__(self, proto: Any) -> Any:
        return self.whole().__reduce_ex__(proto)


class Withheld:
    """The last calls' outputs that haven't travelled."""

    def __init__(self) -> None:
        self._calls: deque[list[weakref.ref[Deferred]]] = deque()

    def add(self, outputs: Iterable[Deferred]) -> None:
        """Note one call's. Outputs that the script collects would each keep weights alive."""
        self._calls.append(list(map(weakref.ref, outputs)))
        for reference in self._calls.popleft() if len(self._calls) > 4 else []:
            if (collected := reference()) is not None:
                collected.whole()


class _Fill(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, placeholder: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
        return values.detach()

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Any) -> Any:
        return grad_outputs[0], None

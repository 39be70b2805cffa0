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
    accumulation_hooks,
    gradient_hooks,
    never_compile,
    no_torch_function,
)

_MAX_NODES = 64
"""A longer way from the leaves is that of a model."""

_PLAIN: Any = torch.Tensor.grad


def plain_leaves(sources: Sequence[torch.Tensor]) -> list[torch.Tensor] | None:
    """The leaves that these inputs come from. None if one is a weight, or they lie far back."""
    leaves = [source for source in sources if source.grad_fn is None]
    pending = [source.grad_fn for source in sources if source.grad_fn is not None]
    seen = set()
    while pending and len(seen) <= _MAX_NODES:
        if (node := pending.pop()) is not None and node not in seen:
            seen.add(node)
            pending += [child for child, _ in node.next_functions]
            leaves += [leaf] if (leaf := getattr(node, "variable", None)) is not None else []
    is_plain = all(type(leaf) in (torch.Tensor, _Watched) for leaf in leaves)
    return leaves if is_plain and not pending else None


def is_looked_at(tensors: Sequence[torch.Tensor]) -> bool:
    """Whether the script gets one of these tensors' gradients without reading a leaf's `.grad`."""
    return any(gradient_hooks(x) or accumulation_hooks(x) or x.retains_grad for x in tensors)


def watch(leaves: Sequence[torch.Tensor], on_read: weakref.WeakMethod[Callable[[], None]]) -> None:
    """Call a method before the script next reads the gradient of one of the leaves."""
    for leaf in leaves:
        if type(leaf) is torch.Tensor:
            leaf.__class__ = _Watched
        vars(leaf)["_thinwire_on_read"] = on_read


def _release(leaf: torch.Tensor) -> Any:
    leaf.__class__ = torch.Tensor
    return vars(leaf).pop("_thinwire_on_read")


class _Watched(torch.Tensor):
    """Computes as a plain tensor, and is copied and saved as one."""

    __torch_function__ = no_torch_function  # pyright: ignore[reportAssignmentType]

    @property
    def grad(self) -> torch.Tensor | None:
        if torch.compiler.is_compiling():
            return _PLAIN.__get__(self)
        if on_read := _release(self)():
            on_read()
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

"""A call before each parameter's first use in a forward pass."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from thinwire._base.torch_internals import may_be_compiled


@contextlib.contextmanager
def before_first_use(
    model: nn.Module, params: Sequence[nn.Parameter], before: Callable[[int], None]
) -> Iterator[None]:
    """See `thinwire._base.flat.Flat.before_use`; `before` is given indices into `params`."""
    left = {id(param): index for index, param in enumerate(params)}
    if any(map(may_be_compiled, model.modules())):
        _call_rest(left, before)
    with _BeforeUse(left, before):
        yield
    _call_rest(left, before)


class _BeforeUse(TorchFunctionMode):
    """Looks at what torch's functions are given. Modules can't tell: some use the parameters of
    another without calling it, as attention does with its output projection.

    Args:
        left: indices by the identity of the parameter; taken out as they are called for.
        before: called with an index.
    """

    def __init__(self, left: dict[int, int], before: Callable[[int], None]):
        super().__init__()
        self._left = left
        self._before = before

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Called for each function; within, no others are looked at."""
        given = kwargs or {}
        if self._left:
            self._look(args)
            self._look(given.values())
        return func(*args, **given)

    def _look(self, values: Iterable[Any]) -> None:
        for value in values:
            if isinstance(value, torch.Tensor):
                index = self._left.pop(id(value), None)
                if index is not None:
                    self._before(index)
            elif isinstance(value, list | tuple):
                self._look(value)


def _call_rest(left: dict[int, int], before: Callable[[int], None]) -> None:
    for param, index in list(left.items()):
        del left[param]
        before(index)

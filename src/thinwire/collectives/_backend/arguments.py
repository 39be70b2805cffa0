"""The forms in which a process group's methods take their arguments.

torch gives most methods two signatures, such as `reduce([x], options)` and
`reduce(x, root, op, timeout)`. A method of a Python subclass hides both, so they are read here.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, TypeVar

import torch
from torch.distributed import ReduceOp

from thinwire._base.torch_internals import never_compile
from thinwire.collectives._backend.errors import UnsupportedError

Result = TypeVar("Result")
Tensors = Sequence[torch.Tensor]

_REDUCE_OPS = (type(ReduceOp(ReduceOp.SUM)), type(ReduceOp.SUM))


@dataclass
class Options:
    """What follows the tensors in any of torch's signatures.

    Args:
        root: the root's rank in the group.
        root_tensor: which of the root's tensors is broadcast.
        op: the reduction.
        timeout: in seconds, or 0 for the group's.
        is_async: False if the caller needn't wait for the result, where NCCL is asked for.
    """

    root: int = 0
    root_tensor: int = 0
    op: Any = ReduceOp.SUM
    timeout: float = 0.0
    is_async: bool = True

    def read(self, value: Any) -> None:
        """Take in one argument. Its type says what it is."""
        if isinstance(value, timedelta):
            self.timeout = max(0.0, value.total_seconds())  # torch's value for "unset" is -1 ms
        elif type(value) in _REDUCE_OPS:
            self.op = value
        elif hasattr(value, "timeout"):  # one of torch's classes of options
            self.read(value.timeout)
            self.root = getattr(value, "rootRank", self.root)
            self.root_tensor = getattr(value, "rootTensor", self.root_tensor)
            self.op = getattr(value, "reduceOp", self.op)
            self.is_async = getattr(value, "asyncOp", self.is_async)
        elif value is not None:
            self.root = value.__index__()


def takes(*parameters: str) -> Callable[[Callable[..., Result]], Callable[..., Result]]:
    """Let a method be called as torch's. It gets its leading arguments, and then `Options`.

    Args:
        parameters: for each leading parameter, its names in torch's signatures.
    """

    def decorate(method: Callable[..., Result]) -> Callable[..., Result]:
        @functools.wraps(method)
        def call(group: Any, *args: Any, **kwargs: Any) -> Result:
            leading = list(args[: len(parameters)])
            for names in parameters[len(leading) :]:
                given = [name for name in names.split() if name in kwargs]
                if not given:
                    raise TypeError(f"{method.__name__}() lacks the argument {names.split()[0]!r}")
                leading.append(kwargs.pop(given[0]))
            for name in kwargs:
                if name not in ("opts", "root", "op", "timeout"):
                    raise TypeError(f"{method.__name__}() got an unexpected argument {name!r}")
            options = Options()
            for value in (*args[len(parameters) :], *kwargs.values()):
                options.read(value)
            return method(group, *leading, options)

        # DDP calls from C++ while a compiler is at work, which would take up our frames.
        never_compile(call)
        return call

    return decorate


def listed(tensors: Any) -> list[Any]:
    """A list, where the short signature has one tensor."""
    return [tensors] if torch.is_tensor(tensors) else list(tensors)


def nested(tensors: Any) -> list[Any]:
    """A list of lists, where the short signature has one list of tensors."""
    return [tensors] if len(tensors) and torch.is_tensor(tensors[0]) else list(tensors)


def one(tensors: Any) -> Any:
    """The entry of a list that has one for each device that a process drives."""
    tensors = listed(tensors)
    if len(tensors) != 1:
        raise UnsupportedError(f"{len(tensors)} tensors of one rank in this operation")
    return tensors[0]


def dense(name: str, tensors: Tensors) -> Tensors:
    """The tensors, unless one is sparse."""
    for x in tensors:
        if x.layout is not torch.strided:
            raise UnsupportedError(f"{name} of a {x.layout} tensor")
    return tensors

"""Keeps `torch.compile` out of the observer, and so out of all listeners.

The compiler reaches a function in two ways: it inlines the function into a caller that it traces,
or it takes up the function's frame when that begins to run. In our code it would guard on counts
of steps, and compile again at each step. So every wrapper and hook of the observer is closed to
both ways here, and no listener needs to know of the compiler.

`torch.compiler.disable` would do the same, but it puts a frame of torch between the script and the
listeners, some of which look for their caller. It also costs time in scripts that compile nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import torch

from thinwire._base.patching import Patch, patch
from thinwire._base.torch_internals import (
    NOT_COMPILED,
    never_compile,
    set_compiler,
    traces_whole_graph,
)

Function = TypeVar("Function", bound=Callable[..., Any])

_CURE = (
    "thinwire must see this call, so it can't be part of a graph. Leave out fullgraph=True here, "
    "or compile only the model, before it is wrapped in DDP or given to tw.distribute"
)


def uncompiled(function: Function) -> Function:
    """Have a graph end before this function, which then runs as Python with all that it calls."""
    never_compile(function)
    return _never_inlined(function)


def passing_on(function: Function) -> Function:
    """Like `uncompiled`, but what the function calls is compiled as without it. That is for a
    wrapper of the script's own work, whose other calls must be `uncompiled`."""
    never_compile(function, with_calls=False)
    return _never_inlined(function)


def _never_inlined(function: Function) -> Function:
    vars(function).update({NOT_COMPILED: True, f"{NOT_COMPILED}_msg": _CURE})
    return function


def wrap(
    target: str, around: Callable[..., Any], *, on: Any = None, passes_on: bool = False
) -> Patch:
    """`patch` for the observer. With `passes_on`, `around` must be `passing_on`."""
    applied = patch(target, around, on=on)
    if (wrapper := applied.wrapper) is not None:
        # The compiler keeps its marks on the code, which all patches share.
        wrapper.__code__ = wrapper.__code__.replace()
        (passing_on if passes_on else uncompiled)(wrapper)
    return applied


@passing_on
def call_with(compiler: Any, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """From uncompiled code, make a call under a compiler that `set_compiler` has returned."""
    outer = set_compiler(compiler)
    try:
        return function(*args, **kwargs)
    finally:
        set_compiler(outer)


def is_in_whole_graph() -> bool:
    """Whether the caller is being traced under `fullgraph=True`, where no graph may end."""
    return torch.compiler.is_dynamo_compiling() and traces_whole_graph()

"""What the script's own code can reach beside its arguments, read from its bytecode."""

from __future__ import annotations

import argparse
import dataclasses
import dis
import functools
import inspect
import sys
import types
from typing import Any

import torch
from torch import nn

from thinwire._base.own_code import is_own_code


@functools.cache
def is_of_script(module_name: str | None) -> bool:
    """Whether the imported module of this name is the script's own code."""
    name = module_name or ""
    return is_own_code(name, getattr(sys.modules.get(name), "__file__", None))


def may_collect(hook: Any) -> bool:
    """Whether a hook is the script's own, and can reach more than its arguments and libraries."""
    if not is_of_script(getattr(getattr(hook, "func", hook), "__module__", None)):
        return False
    if not isinstance(hook, types.FunctionType):
        return True
    variables = inspect.getclosurevars(hook)
    reached = [
        *variables.globals.values(),
        *variables.nonlocals.values(),
        *(hook.__defaults__ or ()),
    ]
    return not all(isinstance(value, types.ModuleType) for value in reached)


@functools.cache
def holds_settings(cls: type) -> bool:
    if issubclass(cls, nn.Module | torch.utils.data.Dataset | torch.optim.Optimizer):
        return False
    if str(cls.__module__).startswith("omegaconf."):  # whose attributes are nodes, and no settings
        return False
    return (
        issubclass(cls, argparse.Namespace | types.SimpleNamespace)
        or dataclasses.is_dataclass(cls)
        # A loss may have a schedule: YOLO26 shifts the weights of its two terms in each epoch.
        or cls.__name__.endswith(("Config", "Loss"))
        or is_of_script(cls.__module__)
    )


def class_attributes(cls: Any) -> list[tuple[str, Any]]:
    return [(k, v) for k, v in vars(cls).items() if not (k.startswith("__") or callable(v))]


@functools.cache
def methods_of(cls: type) -> list[tuple[type, list[types.FunctionType]]]:
    """The script's own classes among the bases, each with its methods but the constructor."""
    bases = []
    for base in (base for base in cls.__mro__ if is_of_script(base.__module__)):
        members = [member for name, member in vars(base).items() if name != "__init__"]
        functions = [getattr(x, "fget", None) or getattr(x, "__func__", x) for x in members]
        bases.append((base, [x for x in functions if isinstance(x, types.FunctionType)]))
    return bases


@functools.lru_cache(maxsize=1 << 14)
def global_names(code: types.CodeType) -> list[str]:
    """The global names that some code uses, with those of the functions inside it."""
    names = [x.argval for x in dis.get_instructions(code) if x.opname.endswith("_GLOBAL")]
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            names += global_names(constant)
    return list(dict.fromkeys(names))


def code_name(function: Any) -> str:
    """Tells one function from another, also between two processes."""
    function = getattr(function, "func", function)
    line = getattr(getattr(function, "__code__", None), "co_firstlineno", 0)
    return f"{getattr(function, '__qualname__', type(function).__qualname__)}:{line}"

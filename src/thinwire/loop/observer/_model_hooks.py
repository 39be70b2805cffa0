"""Hooks on a script's model that its copies and files do not have.

A hook of ours leads to connections and threads, which can be neither copied nor saved. So a model
that has such hooks says by itself what a copy of it is made of: everything but them.
`torch.compile` is kept out of them, or it would trace the method's program.
"""

from __future__ import annotations

import types
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from thinwire._base.torch_internals import HOOK_TABLES, NOT_COMPILED

_REDUCE = "__reduce_ex__"


class ModelGroup(nn.ModuleList):
    """Models that one optimizer trains. The script calls each of them and never the group, so the
    hooks of this file go to the members."""

    @property
    def training(self) -> bool:  # pyright: ignore[reportIncompatibleVariableOverride]
        """Whether any member is in training mode."""
        return any(member.training for member in self)

    @training.setter
    def training(self, mode: bool) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        """The members keep their own modes."""


def as_one_model(models: Sequence[nn.Module]) -> nn.Module:
    """Return the only model, or a group of several."""
    return models[0] if len(models) == 1 else ModelGroup(models)


def members(model: nn.Module) -> list[nn.Module]:
    """Return the models of a group, or else the model itself."""
    return list(model) if isinstance(model, ModelGroup) else [model]


class _Hook:
    """A function that is found again among a module's hooks."""

    def __init__(self, function: Callable[..., Any], may_be_traced: bool = True):
        self.function = function
        self._call: Any = function
        if may_be_traced:
            self._call = torch.compiler.disable(lambda *args: function(*args))

    def __call__(self, *args: Any) -> Any:
        return self._call(*args)


setattr(_Hook, NOT_COMPILED, True)  # a compiled model calls it as it is


def add_forward_pre_hook(
    model: nn.Module, hook: Callable[..., Any], *, with_kwargs: bool = False, prepend: bool = False
) -> Callable[[], None]:
    """`register_forward_pre_hook`; returns how to remove it."""
    ours, options = _Hook(hook), {"with_kwargs": with_kwargs}
    return _add(model, lambda x: x.register_forward_pre_hook(ours, prepend=prepend, **options))


def add_forward_hook(model: nn.Module, hook: Callable[..., Any]) -> Callable[[], None]:
    """`register_forward_hook`, called always and with keywords; returns how to remove it."""
    ours = _Hook(hook)
    return _add(model, lambda x: x.register_forward_hook(ours, with_kwargs=True, always_call=True))


def add_state_dict_hook(model: nn.Module, hook: Callable[..., Any]) -> Callable[[], None]:
    """`register_state_dict_pre_hook`; returns how to remove it."""
    ours = _Hook(hook, may_be_traced=False)
    return _add(model, lambda x: x.register_state_dict_pre_hook(ours))


def hooks_on(module: nn.Module) -> list[Callable[..., Any]]:
    """The functions that this file has added to a module."""
    hooks = (hook for table in _hooks_of(module) for hook in table.values())
    return [hook.function for hook in hooks if isinstance(hook, _Hook)]


def _add(model: nn.Module, register: Callable[[nn.Module], RemovableHandle]) -> Callable[[], None]:
    handles = [(member, register(member)) for member in members(model)]
    for member, _ in handles:
        member.__dict__[_REDUCE] = types.MethodType(_reduce, member)

    def remove_and_forget() -> None:
        for member, handle in handles:
            handle.remove()
            if not hooks_on(member):
                member.__dict__.pop(_REDUCE, None)

    return remove_and_forget


def _hooks_of(model: nn.Module) -> list[dict[int, Any]]:
    return [vars(model).get(name, {}) for name in HOOK_TABLES]


def _reduce(model: nn.Module, protocol: Any) -> Any:
    """Return a model's usual state for `copy` and `pickle`, without our hooks."""
    reduced = type(model).__reduce_ex__(model, protocol)
    if not isinstance(reduced, tuple) or len(reduced) < 3 or not isinstance(reduced[2], dict):
        return reduced
    state = {key: value for key, value in reduced[2].items() if key != _REDUCE}
    ours = {key for d in _hooks_of(model) for key, hook in d.items() if isinstance(hook, _Hook)}
    for name in HOOK_TABLES:
        if name in state:
            kept = [(key, hook) for key, hook in state[name].items() if key not in ours]
            state[name] = OrderedDict(kept)
    return (*reduced[:2], state, *reduced[3:])

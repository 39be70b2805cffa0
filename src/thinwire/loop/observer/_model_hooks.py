"""Hooks on a script's model that its copies and files do not have.

A hook of ours leads to connections and threads, which can be neither copied nor saved. So a model
that has such hooks says by itself what a copy of it is made of: everything but them.
"""

from __future__ import annotations

import functools
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from thinwire._base.torch_internals import (
    COMPILED_IN_PLACE,
    FORWARD_HOOKS,
    FORWARD_PRE_HOOKS,
    HOOK_TABLES,
    is_exporting,
    never_compile,
)
from thinwire.loop.observer._calls import Kind, kind_of_pass
from thinwire.loop.observer._compiler import is_in_whole_graph, passing_on, uncompiled

_COPYING = ("__reduce_ex__", "__deepcopy__")
"""`copy` and `pickle` look for these on the object, and so find them before its class's."""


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


class StandIn(nn.Module):
    """Has the weights that a method trains for another model. The script calls only that original,
    so the hooks of this file go there."""

    original: nn.Module

    def __init__(self, original: nn.Module):
        vars(self)["original"] = original  # no submodule, whose parameters would count
        super().__init__()

    @property
    def training(self) -> bool:  # pyright: ignore[reportIncompatibleVariableOverride]
        """Whether the original is in training mode."""
        return self.original.training

    @training.setter
    def training(self, mode: bool) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        """The original keeps its own mode."""


def as_one_model(models: Sequence[nn.Module]) -> nn.Module:
    """Return the only model, or a group of several."""
    return models[0] if len(models) == 1 else ModelGroup(models)


def members(model: nn.Module) -> list[nn.Module]:
    """Return the models that a script calls: those of a group, a stand-in's, or this one."""
    if isinstance(model, StandIn):
        return [model.original]
    return list(model) if isinstance(model, ModelGroup) else [model]


class _Hook:
    """A function that is found again among a module's hooks."""

    def __init__(self, function: Callable[..., Any]):
        self.function = function
        self.call = uncompiled(lambda *args: function(*args))

    def __call__(self, module: nn.Module, *args: Any) -> Any:
        # The compiler may inline this method, so a graph is whole if it returns early.
        compiled = getattr(module, COMPILED_IN_PLACE, None)
        if isinstance(compiled, _CompiledCall) and compiled.is_running:
            return None
        if is_exporting():  # the model's weights are only symbols then
            return None
        if is_in_whole_graph() and kind_of_pass(module) is not Kind.TRAINING:
            return None  # an evaluation has got its weights by the event `compiled`
        return self.call(module, *args)


never_compile(_Hook.__call__)


class _CompiledCall:
    """Stands in for what `module.compile()` has made, whose graph may hold the module's hooks. Ours
    are called around that graph instead."""

    def __init__(self, module: nn.Module, plain: Callable[..., Any]):
        self.plain = plain
        self.is_running = False
        self._module = module

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_dynamo_compiling():  # a caller's graph takes in the hooks as usual
            return self.plain(*args, **kwargs)
        was_running, self.is_running = self.is_running, True
        try:
            return call_between_hooks(self._module, self.plain, args, kwargs)
        finally:
            self.is_running = was_running


never_compile(_CompiledCall.__call__, with_calls=False)


@passing_on
def call_between_hooks(
    module: nn.Module, forward: Callable[..., Any], args: Any, kwargs: Any
) -> Any:
    """Make a forward pass, and call this file's hooks on the module in torch's place."""
    output = None
    try:
        _call_hooks(module, FORWARD_PRE_HOOKS, args, kwargs)
        output = forward(*args, **kwargs)
    finally:
        _call_hooks(module, FORWARD_HOOKS, args, kwargs, output)
    return output


@uncompiled
def _call_hooks(module: nn.Module, table: str, *args: Any) -> None:
    for hook in list(vars(module).get(table, {}).values()):
        if isinstance(hook, _Hook):
            hook.function(module, *args)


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
    ours = _Hook(hook)
    return _add(model, lambda x: x.register_state_dict_pre_hook(ours))


def hooks_on(module: nn.Module) -> list[Callable[..., Any]]:
    """The functions that this file has added to a module."""
    hooks = (hook for table in _hooks_of(module) for hook in table.values())
    return [hook.function for hook in hooks if isinstance(hook, _Hook)]


def _add(model: nn.Module, register: Callable[[nn.Module], RemovableHandle]) -> Callable[[], None]:
    handles = [(member, register(member)) for member in members(model)]
    for member, _ in handles:
        for name in _COPYING:
            if hasattr(type(member), name):
                vars(member)[name] = functools.partial(_call_without_hooks, member, name)
        compiled = vars(member).get(COMPILED_IN_PLACE)
        if compiled is not None and not isinstance(compiled, _CompiledCall):
            vars(member)[COMPILED_IN_PLACE] = _CompiledCall(member, compiled)

    def remove_and_forget() -> None:
        for member, handle in handles:
            handle.remove()
            if not hooks_on(member):
                _remove_stand_ins(vars(member))

    return remove_and_forget


def _hooks_of(model: nn.Module) -> list[dict[int, Any]]:
    return [vars(model).get(name, {}) for name in HOOK_TABLES]


def _remove_stand_ins(attributes: dict[str, Any]) -> None:
    for name in _COPYING:
        attributes.pop(name, None)
    if isinstance(compiled := attributes.get(COMPILED_IN_PLACE), _CompiledCall):
        attributes[COMPILED_IN_PLACE] = compiled.plain


def _call_without_hooks(model: nn.Module, method: str, argument: Any) -> Any:
    """Have the model's class make the copy, from attributes that lack our hooks. Its result can't
    be cleaned afterwards, since a class may put its state anywhere in it."""
    attributes = vars(model)
    plain = dict(attributes)
    _remove_stand_ins(plain)
    ours = {key for d in _hooks_of(model) for key, hook in d.items() if isinstance(hook, _Hook)}
    for name in plain.keys() & HOOK_TABLES:
        plain[name] = OrderedDict(item for item in plain[name].items() if item[0] not in ours)
    object.__setattr__(model, "__dict__", plain)
    try:
        return getattr(type(model), method)(model, argument)
    finally:
        object.__setattr__(model, "__dict__", attributes)

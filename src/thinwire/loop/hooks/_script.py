"""Follows which optimizers train a hooked model, in a script that has its own loop.

An optimizer may be made after the hook, hold the parameters of several wrapped models, or be
replaced for a second stage of the training. Each is noticed at the next training forward pass.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from thinwire._base.torch_internals import inside_join
from thinwire.errors import InputError
from thinwire.loop.base._control import Control
from thinwire.loop.base._equalize import equalize
from thinwire.loop.base._optimizer import optimized, state_tensors
from thinwire.loop.base._settings import adopt, settings_of
from thinwire.loop.base._shards import LocalShards, plain_parameter
from thinwire.loop.base._wrappers import alive, ddp_in, optimizers_of, release_frozen
from thinwire.loop.core._refuse import Unsuited
from thinwire.loop.hooks._base import AbstractHook, hook_of
from thinwire.loop.hooks._checkpoints import KEY, ScriptCheckpoints
from thinwire.loop.hooks._fallback import COMMUNICATES, check_optimizers, check_wrapper, fall_back
from thinwire.loop.hooks._muted import LoopHook
from thinwire.loop.launch import current_launch
from thinwire.loop.observer._calls import Forward
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._model_hooks import as_one_model
from thinwire.loop.observer._observer import observer
from thinwire.methods import Auto, Method

_MAX_RETURNS = 2
"""Times that a replaced optimizer may step again, before both are taken to train the model."""

_companions: weakref.WeakKeyDictionary[nn.Module, tuple[Method, Any]] = weakref.WeakKeyDictionary()
"""Wrappers that got a method, with its given settings, by sharing a hooked one's optimizer."""


def companion_hook(
    ddp: nn.Module | None, method: Method, given: Mapping[str, Any] | None
) -> AbstractHook | None:
    """Return the hook that already trains this wrapper by this method, along with another model."""
    if ddp is None or _companions.pop(ddp, None) != (method, given):
        return None
    return hook_of(ddp.get_submodule("module"))


def carry_state(hook: AbstractHook, wrapped: nn.Module, optimizers: Sequence[Optimizer]) -> None:
    """Have the optimizer's state dict carry the method's state, or drop another method's."""

    def drop_state() -> None:
        for optimizer in optimizers:
            optimizer.param_groups[0].pop(KEY, None)

    hook.check_optimizers(optimizers)
    hook.before_training = drop_state
    if optimizers and (hook.stateful or hook.by_default):
        hook.before_training = ScriptCheckpoints(hook, wrapped, optimizers).before_training


def holds_all(model: nn.Module, optimizers: Sequence[Optimizer]) -> bool:
    """Whether the optimizers hold every trainable parameter, so that no further one is to come."""
    held = _held(optimizers)
    return all(id(param) in held for param in model.parameters() if param.requires_grad)


def call_before_training(
    module: nn.Module, call: Callable[[], None], undo: contextlib.ExitStack
) -> None:
    """Make a call before each forward pass of the module that records gradients."""

    def on_forward(forward: Forward) -> None:
        if forward.has_gradients:
            call()

    undo.callback(observer.before_forward(module, Listener.OPTIMIZERS, on_forward))


class ScriptOptimizers:
    """Begins a hook's loops, and begins them anew when the script changes its optimizers.

    Args:
        hook: a hook that has not begun.
        wrapped: the model as the script has passed it.
        given: the optimizers that the script has named; if none, they are searched for.
        compare: whether DDP may have left the ranks with different frozen weights.
    """

    def __init__(
        self, hook: LoopHook, wrapped: nn.Module, given: Sequence[Optimizer], compare: bool
    ):
        self._hook, self._wrapped, self._given, self._compare = hook, wrapped, given, compare
        self._method = hook.method
        self._can_fall_back = isinstance(self._method, Auto) or hook.may_use_buckets
        self._optimizers: list[Optimizer] = []
        self._changed: list[Optimizer] = []  # since the last forward pass
        self._returns, self._compared = 0, False
        self._watched: list[nn.Module] = []
        self._watch(ddp_in(wrapped) or wrapped)
        hook.lasting.callback(observer.new_parameters.listen(Listener.OPTIMIZERS, self._on_group))
        optimizers = given or optimizers_of(hook.model)
        if given or holds_all(hook.model, optimizers):
            self._begin(optimizers)
        else:
            hook.mute_ddp()
            hook.before_training = self._begin_late

    def _watch(self, module: nn.Module) -> None:
        if module not in self._watched:
            self._watched.append(module)
            call_before_training(module, self._before_forward, self._hook.lasting)

    def _begin_late(self) -> None:
        self._begin(optimizers_of(self._hook.model))
        (self._hook.successor or self._hook).before_training()

    def _begin(self, optimizers: Sequence[Optimizer]) -> None:
        """Begin the loops for these optimizers and all that they train, or fall back. Blocks."""
        hook, known = self._hook, self._hook.wrappers
        wrappers, optimizers = _trained_together(known, optimizers, search=not self._given)
        self._optimizers, self._changed = list(optimizers), []
        try:
            self._take_in(wrappers)
            self._check(wrappers)
        except Unsuited as problem:
            self._fall_back(problem, wrappers)
        else:
            for ddp in wrappers:
                self._watch(ddp)
            hook.begin(optimizers, wrappers)
            carry_state(hook, self._wrapped, optimizers)
            if isinstance(hook.model, LocalShards):
                # A script may have loaded the state on rank 0, and scattered it over that host.
                self._equalize_optimizers()
        for ddp in wrappers[len(known) :]:
            current_launch().on_start(ddp)

    def _take_in(self, wrappers: Sequence[DistributedDataParallel]) -> None:
        """Take the further models over from their own hooks."""
        asked = self._method, self._hook.given
        for ddp in (ddp for ddp in wrappers if ddp not in self._hook.wrappers):
            other, self._compare = hook_of(ddp.module), True
            if other is None:
                _companions[ddp] = asked
                release_frozen(ddp.module)
            elif isinstance(other, LoopHook) and (other.asked, other.given) == asked:
                other.close()
                other.successor = self._hook
            else:
                raise Unsuited(
                    "one optimizer trains models that were given different methods",
                    "Give them the same method and settings",
                )

    def _check(self, wrappers: Sequence[DistributedDataParallel]) -> None:
        for ddp in wrappers:
            check_wrapper(ddp)
        model = as_one_model([ddp.module for ddp in wrappers] or [self._hook.model])
        check_optimizers(model, self._optimizers)

    def _fall_back(self, problem: Unsuited, wrappers: Sequence[DistributedDataParallel]) -> None:
        if isinstance(self._hook.model, LocalShards):  # nothing else would join the hosts
            raise problem
        hook, trained = self._hook, any(loop.steps for loop in self._hook.loops)
        models = {ddp.module: ddp for ddp in wrappers} or {hook.model: None}
        settings = [(loop.optimizer, settings_of(loop.optimizer)) for loop in hook.loops]
        if self._can_fall_back or not wrappers:
            hook.hand_over()
        else:
            hook.leave(problem)
        for optimizer, own in settings:  # the method's end gives all ranks the same
            adopt(optimizer, own)
        successors = fall_back(problem, hook, models, self._compare)
        hook.successor, hook.comm = successors[0], successors[0].comm
        for successor, ddp in zip(successors, models.values(), strict=True):
            carry_state(successor, self._wrapped, self._optimizers)
            if ddp is not None and (successor.stateful or successor.by_default):
                call_before_training(ddp, successor.before_training, successor.undo)
        for successor in successors[1:]:
            successors[0].undo.push(successor)
        if trained:
            self._equalize_optimizers()

    def _equalize_optimizers(self) -> None:
        """Local steps have left each rank its own moments, which exact steps must not have."""
        for optimizer in self._optimizers:
            equalize(Control(self._hook.comm), state_tensors(optimizer))

    # What the script does.

    def _on_group(self, plain: Callable[..., None], optimizer: Optimizer, group: Any) -> None:
        plain(optimizer, group)  # an optimizer's constructor calls it, too
        own = {id(param) for param in self._hook.model.parameters()}
        added = map(plain_parameter, optimizer.param_groups[-1]["params"])
        new = not self._given and any(id(param) in own for param in added)
        if self._optimizers and optimizer not in self._changed:
            self._changed += [optimizer] if new or optimizer in self._optimizers else []

    def _on_return(self, optimizer: Optimizer, *_: Any) -> None:
        if optimizer not in (*self._optimizers, *self._changed):
            self._returns += 1
            self._changed.append(optimizer)

    def _before_forward(self) -> None:
        hook = self._hook
        try:
            if hook.waits is not None and hook.waits.inside_optimizer:
                raise Unsuited(COMMUNICATES)
            if self._changed or any(map(inside_join, hook.wrappers)):
                self._follow_changes()
            if not hook.closed:
                hook.before_training()
            if not (self._compared or hook.closed):
                self._compare_settings()
        except Unsuited as problem:
            self._fall_back(problem, hook.wrappers)
            for ddp in hook.wrappers:  # their own calls come too late for this forward pass
                if (successor := hook_of(ddp.module)) is not None:
                    successor.before_training()

    def _compare_settings(self) -> None:
        """Ranks whose optimizers differ are refused at their first step, too late to fall back."""
        self._compared = True
        if self._can_fall_back and not self._hook.comm.simulated:
            differences = []
            for loop in self._hook.loops:
                try:
                    loop.decisions.compare()
                except InputError as error:
                    differences.append(str(error).partition(";")[0])
            if differences:
                raise Unsuited(differences[0])

    def _follow_changes(self) -> None:
        """A new optimizer takes the place of those that hold any of its parameters."""
        hook, changed, self._changed = self._hook, self._changed, []
        new = [optimizer for optimizer in changed if optimizer not in self._optimizers]
        taken = _held(new) if self._returns <= _MAX_RETURNS else set()
        kept = [old for old in self._optimizers if taken.isdisjoint(_held([old]))]
        if not new and _trained_together(hook.wrappers, kept, search=False)[0] == hook.wrappers:
            self._check(hook.wrappers)  # the loop itself takes in a further parameter group
            return
        for old in (old for old in self._optimizers if old not in kept):
            hook.lasting.callback(old.register_step_pre_hook(self._on_return).remove)
        hook.end_stage()
        self._begin([*kept, *new])
        self._equalize_optimizers()


def _held(optimizers: Sequence[Optimizer]) -> set[int]:
    return {id(param) for optimizer in optimizers for param in optimized(optimizer)}


def _trained_together(
    wrappers: Sequence[DistributedDataParallel], optimizers: Sequence[Optimizer], search: bool
) -> tuple[list[DistributedDataParallel], list[Optimizer]]:
    """Add the wrappers whose parameters these optimizers hold, in the optimizers' order. With
    `search`, add the other optimizers of those wrappers, and so on."""
    wrappers, optimizers = list(wrappers), list(optimizers)
    covered = {id(param) for ddp in wrappers for param in ddp.parameters()}
    owners: dict[int, DistributedDataParallel] | None = None
    for optimizer in optimizers if wrappers else ():  # the list grows
        for param in optimized(optimizer):
            if id(param) in covered or not param.requires_grad:
                continue
            if owners is None:
                every = alive("torch.nn.parallel", "DistributedDataParallel", optimizer)
                built = [ddp for ddp in every if "reducer" in vars(ddp)]
                owners = {id(p): ddp for ddp in built for p in ddp.parameters()}
            if (ddp := owners.get(id(param))) is not None:
                wrappers.append(ddp)
                covered.update(map(id, ddp.parameters()))
                further = optimizers_of(ddp.module) if search else []
                optimizers += [other for other in further if other not in optimizers]
    return wrappers, optimizers

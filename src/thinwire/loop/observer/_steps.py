"""The steps of an optimizer that a method has taken over: their two wrappers, and their events.

    optimizer.step() ─► OptimizerPatch ─► Loop.on_step ─► StepEvents ─► the listeners

Only the loop knows when a step begins and ends. Clipping may begin one, and a rank that catches up
takes steps that its script never asks for. So the loop tells these events, and no wrapper does.
"""

from __future__ import annotations

import functools
import types
from collections.abc import Callable
from typing import Any, TypeAlias

import torch

from thinwire._base.patching import substitute
from thinwire._base.torch_internals import STEP_SCHEDULED, STEP_UNSCALES, set_compiler
from thinwire.errors import InputError
from thinwire.loop.observer import _listeners as order
from thinwire.loop.observer._compiler import call_with, passing_on, uncompiled, wrap
from thinwire.loop.observer._events import Event

_Call: TypeAlias = Callable[[], object]

_ROUTED = "_thinwire_routed"

_KEPT_STEP = (
    "the script calls a `step` that it has taken from its optimizer before the method began, as in "
    "`step = optimizer.step`, so each rank would train by itself. Take it after tw.distribute() or "
    "tw.ddp_hook()"
)

_patches: dict[int, OptimizerPatch] = {}
"""By the `id` of an optimizer: the patch that takes its own step."""

before_closure = Event[Callable[[torch.optim.Optimizer], object]](order.BEFORE_CLOSURE)
"""An optimizer without a method is given a closure. A method that begins now takes that step, which
it couldn't do at the closure's forward pass. It is told only after `route_kept_steps`."""


class StepEvents:
    """The events of one loop. They end with it, so a listener needn't stop.

    Attributes:
        before_zero_grad: the script has called `optimizer.zero_grad()`.
        before_step: it has called `optimizer.step()`, or the gradients are exchanged early. So this
            may come twice for one step.
        after_step: the method has taken a step.
        after_switch: the loop has got another method.
        before_finish: the method is about to be run to its end.
    """

    def __init__(self) -> None:
        self.before_zero_grad = Event[_Call](order.BEFORE_ZERO_GRAD)
        self.before_step = Event[_Call](order.BEFORE_STEP)
        self.after_step = Event[_Call](order.AFTER_STEP)
        self.after_switch = Event[_Call](order.AFTER_SWITCH)
        self.before_finish = Event[_Call](order.BEFORE_FINISH)


class OptimizerPatch:
    """Replaces `step` and `zero_grad` of one optimizer object, and gives them back.

    Attributes:
        optimizer: the script's optimizer.
        plain_step: its original `step`.
        plain_zero_grad: its original `zero_grad`.
        keywords: what the script's last `step` was given beside a closure, such as Sophia's `bs`.
    """

    def __init__(self, optimizer: torch.optim.Optimizer):
        self.optimizer = optimizer
        self.plain_step: Callable[..., Any] = optimizer.step
        self.plain_zero_grad: Callable[..., Any] = optimizer.zero_grad
        self.keywords: dict[str, Any] = {}
        self._plain_scaled = optimizer.__dict__.get(STEP_UNSCALES)
        # Of the step under way: the compiler under which the script has called it, and the
        # function that it has called, if that isn't ours.
        self._compiler: Any = None
        self._kept_step: Callable[..., Any] | None = None
        self._is_updating = False

    def begin(
        self, on_step: Callable[[Any], Any], on_zero_grad: Callable[[bool], None], several: bool
    ) -> None:
        """Route `step` and `zero_grad` to these functions.

        Args:
            on_step: called with the closure or None; `step` returns its result.
            on_zero_grad: called with `set_to_none`.
            several: whether there are other ranks. A GradScaler then unscales and skips by itself
                also where the optimizer could: it is to do so on all ranks alike.
        """

        @passing_on
        def step(optimizer: torch.optim.Optimizer, closure: Any = None, **keywords: Any) -> Any:
            self.keywords = keywords
            compiler = set_compiler(None)
            outer, self._compiler = self._compiler, compiler
            if closure is not None and compiler is not None:
                closure = functools.partial(call_with, compiler, closure)
            try:
                return on_step(closure)
            finally:
                self._compiler = outer
                set_compiler(compiler)

        @uncompiled
        def zero_grad(optimizer: torch.optim.Optimizer, set_to_none: bool = True) -> None:
            on_zero_grad(set_to_none)

        @uncompiled
        def refuse_kept_step(*_: Any) -> None:
            """torch tells of any step, but lets no hook replace it; see `route_kept_steps`."""
            if not self._is_updating and _patches.get(id(self.optimizer)) is self:
                raise InputError(_KEPT_STEP)

        # A learning-rate scheduler wraps `step` by its __func__, and marks what it has wrapped.
        if getattr(self.plain_step, STEP_SCHEDULED, False):
            step.__dict__[STEP_SCHEDULED] = True
        own = self.optimizer
        self._patches = [
            substitute(f"torch.optim.Optimizer.{name}", types.MethodType(ours, own), on=own)
            for name, ours in (("step", step), ("zero_grad", zero_grad))
        ]
        self._step = step
        _patches.setdefault(id(own), self)
        self._hooks = [own.register_load_state_dict_post_hook(_match_strides)]
        if several:
            self._hooks.append(own.register_step_pre_hook(refuse_kept_step))
            own.__dict__[STEP_UNSCALES] = False

    def update(self, is_trial: bool = False) -> None:
        """Take the optimizer's own step, which is compiled if the script's call is. A step on trial
        never is, since its copy of the state would need a graph of its own."""
        step = self._kept_step or self.plain_step
        was_updating, self._is_updating = self._is_updating, True
        try:
            call_with(None if is_trial else self._compiler, step, **self.keywords)
        finally:
            self._is_updating = was_updating

    @passing_on
    def on_class_step(self, plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """The `step` of the optimizer's class is called: by `update`, or else by the script."""
        if self._is_updating:
            return plain(self.optimizer, *args, **kwargs)
        outer, self._kept_step = self._kept_step, types.MethodType(plain, self.optimizer)
        try:
            return self._step(self.optimizer, *args, **kwargs)
        finally:
            self._kept_step = outer

    def end(self) -> None:
        """Make the optimizer ordinary again."""
        for hook in self._hooks:
            hook.remove()
        if _patches.get(id(self.optimizer)) is self:
            del _patches[id(self.optimizer)]
        for undo in self._patches:  # where somebody has wrapped ours since, it stays and passes on
            undo()
        attributes = self.optimizer.__dict__
        attributes.pop(STEP_UNSCALES, None)
        if self._plain_scaled is not None:
            attributes[STEP_UNSCALES] = self._plain_scaled


def route_kept_steps(plain: Callable[..., None], optimizer: Any, *args: Any, **kwargs: Any) -> None:
    """Goes around `add_param_group`, and so hears of each new optimizer.

    A script may keep its optimizer's `step` before the method begins, as in
    `step = torch.compile(optimizer.step)`. That call would miss the patch of the object, and each
    rank would train by itself. So the class's `step` leads to that patch too.
    """
    kind = type(optimizer)
    if not getattr(kind.step, _ROUTED, False):
        wrap("torch.optim.Optimizer.step", _on_class_step, on=kind, passes_on=True)
        setattr(kind.step, _ROUTED, True)
    plain(optimizer, *args, **kwargs)


@passing_on
def _on_class_step(plain: Callable[..., Any], optimizer: Any, /, *args: Any, **kwargs: Any) -> Any:
    if id(optimizer) not in _patches and (args or kwargs.get("closure")):
        before_closure.tell(optimizer)
    if (patch := _patches.get(id(optimizer))) is None:
        return plain(optimizer, *args, **kwargs)
    return patch.on_class_step(plain, *args, **kwargs)


def _match_strides(optimizer: torch.optim.Optimizer) -> None:
    """Fused optimizers need a state with its parameter's strides; a stored one may be row-major."""
    for param, state in optimizer.state.items():
        if isinstance(param, torch.Tensor) and param.dim() > 1:
            for key, x in state.items():
                dense = isinstance(x, torch.Tensor) and x.layout is torch.strided
                if dense and x.shape == param.shape and x.stride() != param.stride():
                    state[key] = torch.empty_like(param, dtype=x.dtype, device=x.device).copy_(x)

"""`ddp_hook`: a method for a model that DistributedDataParallel or a framework has wrapped."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from thinwire._base.observing import tell
from thinwire.errors import InputError
from thinwire.loop.core._control import Control
from thinwire.loop.core._model_hooks import add_forward_pre_hook
from thinwire.loop.core._optimizer import optimized
from thinwire.loop.core._refuse import refuse_sharded
from thinwire.loop.data._checks import divided_data, warn_of_unequal
from thinwire.loop.hooks._base import AbstractHook, close_hooks, open_hooks
from thinwire.loop.hooks._buckets import (
    DDPHook,
    bucket_hook,
    by_buckets,
    open_hook,
    refuse_other_hook,
)
from thinwire.loop.hooks._checkpoints import KEY, ScriptCheckpoints
from thinwire.loop.hooks._muted import LoopHook
from thinwire.loop.hooks._wrappers import (
    ddp_in,
    optimizers_of,
    ranks_of,
    release_frozen,
    unwrapped,
    why_unwrapped,
)
from thinwire.loop.launch import current_launch
from thinwire.loop.public import choose_method, distribute, rank, size
from thinwire.methods import DDP, SSGD, Method
from thinwire.runtime.frozen import note_origin
from thinwire.units import format_size

__all__ = ["DDPHook", "HookSettings", "close_hooks", "ddp_hook", "hook_method", "open_hook"]

_OPTIONS = inspect.signature(distribute).parameters

_MANY_FROZEN = 32 << 20
"""Bytes of frozen weights from which DDP's broadcast of them is pointed out."""


def ddp_hook(
    model: nn.Module,
    *,
    method: str | Method | None = None,
    deadline: float = 300.0,
    interface: str | None = None,
    optimizer: Optimizer | Sequence[Optimizer] | None = None,
    **settings: Any,
) -> AbstractHook:
    """Replace the all-reduce of a DistributedDataParallel model with `method`.

        ddp = DistributedDataParallel(model)
        tw.ddp_hook(ddp, method="auto")
        ...  # the loop as it is
        tw.finish()

    Call it on every rank before the first forward pass: after Accelerate's `prepare`, or after
    Fabric's `setup`. In one process it changes nothing.

    `ssgd`, `topk` and `gtopk` exchange DDP's buckets during the backward pass, and `density`
    applies to each bucket. All other methods run as under `distribute`, and take its further
    arguments. The method's state is saved and loaded with the optimizer's.

    Args:
        model: a DistributedDataParallel model that spans all ranks and has no other communication
            hook, or a module that wraps one.
        method: "auto", a name in `thinwire methods`, `module:Class`, or a method. The default is
            "gtopk", which is lossy. `--method` on thinwire's command line overrides it.
        deadline: a wait for other ranks fails after a rank has been silent, or no data has moved,
            for this many seconds.
        interface: name or address of the network to use.
        optimizer: an optimizer or a list of them; by default the optimizers that hold the model's
            parameters.
        settings: the method's settings, such as `density=0.01`.

    Returns:
        The hook. Inside `with hook.shared():` all ranks have one model. The hook is closed by
        `hook.close()`, by `tw.finish()`, at the end of a `with hook:` block, or when the program
        ends.

    Raises:
        InputError: an unknown method or setting, or a model that isn't wrapped although there are
            other ranks.
        RendezvousError: the ranks cannot find or accept each other.
    """
    asked = HookSettings.of(method, deadline=deadline, interface=interface, **settings)
    hook = asked.attach(model)
    if isinstance(hook, DDPHook) and hook.comm.size > 1:  # a loop compares at its first step
        told = Control(hook.comm).share(divided_data(hook.comm.size, unused=True), "data")
        if not hook.comm.rank:
            warn_of_unequal(told)
    given = [optimizer] if isinstance(optimizer, Optimizer) else optimizer or []

    def find() -> list[Optimizer]:
        return [unwrapped(each) for each in given] or optimizers_of(hook.model)

    def begin(optimizers: Sequence[Optimizer]) -> None:
        _begin(hook, optimizers)
        if optimizers and hook.stateful:
            hook.before_training = ScriptCheckpoints(hook, model, optimizers).before_training
        else:  # another method's state is dropped
            hook.before_training = lambda: _drop_state(optimizers)

    def begin_late() -> None:
        begin(find())
        hook.before_training()

    def on_forward(*_: Any) -> None:
        if torch.is_grad_enabled():
            hook.before_training()

    found = find()
    held = {id(param) for each in found for param in optimized(each)}
    if given or all(id(p) in held for p in hook.model.parameters() if p.requires_grad):
        begin(found)
    else:  # the script makes its optimizer later
        hook.before_training = begin_late
    hook.undo.callback(add_forward_pre_hook(ddp_in(model) or model, on_forward, prepend=True))
    current_launch().on_start(model)
    return hook


def _drop_state(optimizers: Sequence[Optimizer]) -> None:
    for each in optimizers:
        each.param_groups[0].pop(KEY, None)


def hook_method(method: str | Method, settings: Mapping[str, Any]) -> Method:
    """The method that `ddp_hook` would take for these arguments."""
    return HookSettings.of(method, **settings).method


@dataclass(frozen=True)
class HookSettings:
    """What a hook or a callback was asked for.

    Args:
        method: the method.
        options: further arguments of `distribute`.
        by_default: whether neither the script nor its launcher has named the method.
    """

    method: Method
    options: Mapping[str, Any]
    by_default: bool = False

    @classmethod
    def of(cls, method: str | Method | None, **arguments: Any) -> HookSettings:
        """From the arguments of `ddp_hook`, with the launcher's method if it asks for one.

        Raises:
            InputError: an unknown method or setting, or an argument without effect.
        """
        options = {key: arguments.pop(key) for key in list(arguments) if key in _OPTIONS}
        launch = current_launch()
        method = method or (None if arguments else launch.default)
        chosen, passes = choose_method(*launch.method_for(method or "gtopk", arguments))
        idle = [key for key in options if key not in ("deadline", "interface")]
        as_buckets = passes == 1 and not idle
        if as_buckets and isinstance(chosen, DDP) and chosen == DDP(compress=chosen.compress):
            # DDP's own buckets and all-reduce, so whatever DDP takes works.
            chosen = SSGD(compress=chosen.compress)
        if launch.method is not None and by_buckets(chosen):  # they were for the script's method
            options = {key: value for key, value in options.items() if key not in idle}
        elif idle and by_buckets(chosen):
            raise InputError(
                f"{idle[0]} has no effect with ssgd, topk and gtopk, which work on DDP's buckets"
            )
        options |= {"accumulate": passes} if passes > 1 else {}
        return cls(chosen, options, by_default=method is None and launch.method is None)

    def begin(self, wrapped: nn.Module, optimizers: Sequence[Any]) -> AbstractHook:
        """Start the method for a trainer, whose DDP may have left out its first broadcast."""
        hook = self.attach(wrapped, compare=True)
        _begin(hook, [unwrapped(each) for each in optimizers])
        current_launch().on_start(wrapped)
        return hook

    def attach(self, wrapped: nn.Module, compare: bool = False) -> AbstractHook:
        """Put a hook in the place of DDP's all-reduce. All ranks call. May block."""
        refuse_sharded(wrapped)
        ddp = ddp_in(wrapped)
        model = wrapped if ddp is None else ddp.module
        _check_ranks(wrapped, ddp)
        if ddp is not None and any(hook.model is model for hook in open_hooks):
            raise InputError("the DDP model has a hook already: close() that one first")
        group: Any = ddp and ddp.process_group
        if ddp is not None and group.size() == 1:
            ddp = None
        kept = release_frozen(model)
        if ddp is not None:
            refuse_other_hook(ddp)
        if ddp is not None and not (compare or kept):
            note_origin(model, {})  # after DDP's broadcast, random weights are equal too
            if not group.rank():
                _point_out_frozen(model)
        if self.by_default and ddp is not None and not group.rank():
            _point_out_default(self.method)
        if by_buckets(self.method):
            if any(model.get_parameter(name).requires_grad for name in kept):
                raise InputError("a parameter was unfrozen after tw.keep_frozen(). Unfreeze first")
            return bucket_hook(self.method, model, ddp, compare or bool(kept), self.options)
        if ddp is not None and ddp.static_graph:
            raise InputError(
                f"{type(self.method).__name__} doesn't support DDP's static_graph=True. Remove it"
            )
        hook = LoopHook(self.method, model, ddp, self.options)
        hook.mute_ddp()
        hook.open()
        return hook


def _begin(hook: AbstractHook, optimizers: Sequence[Optimizer]) -> None:
    if not isinstance(hook, LoopHook):
        return
    try:
        held = [param for each in optimizers for param in {id(p) for p in optimized(each)}]
        if not held:
            raise InputError("no optimizer trains this model. Pass it: tw.ddp_hook(optimizer=...)")
        if len(set(held)) < len(held):
            raise InputError(
                f"{len(optimizers)} optimizers hold the same parameters of the model. Pass the "
                "one that trains it: tw.ddp_hook(model, optimizer=optimizer, ...)"
            )
        hook.begin(optimizers)
    except BaseException as error:
        hook.leave(error)
        raise


def _check_ranks(wrapped: nn.Module, ddp: DistributedDataParallel | None) -> None:
    with ranks_of(ddp):
        group: Any = ddp and ddp.process_group
        if ddp is None and size() > 1:
            raise InputError(
                f"the model is a {type(wrapped).__name__} without DistributedDataParallel, but "
                f"this is rank {rank()} of {size()}: {why_unwrapped()}"
            )
        if ddp is not None and group.size() != size():
            raise InputError(f"the DDP model has {group.size()} ranks, this run has {size()}")


def _point_out_default(method: Method) -> None:
    tell(
        f"no method was named, so the default applies: gtopk, which is lossy. Each step exchanges "
        f"only the largest {100 * getattr(method, 'density', 1):g} % of the gradient, and the rest "
        'comes later. Pass method="auto" to have one chosen, method="ddp" for exact gradients, or '
        'method="gtopk" to keep this one'
    )


def _point_out_frozen(model: nn.Module) -> None:
    frozen = sum(param.nbytes for param in model.parameters() if not param.requires_grad)
    if frozen > _MANY_FROZEN:
        tell(
            f"by default DDP broadcasts this model's {format_size(frozen)} of frozen weights at "
            "every start. To avoid that, call tw.keep_frozen(model) before it is wrapped"
        )

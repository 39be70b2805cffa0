"""`ddp_hook`: a method for a model that DistributedDataParallel or a framework has wrapped."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from thinwire._base.advice import method_words, worded
from thinwire._base.observing import tell
from thinwire.errors import InputError
from thinwire.loop.auto._suited import given_settings
from thinwire.loop.base._control import Control
from thinwire.loop.base._place import rank, size
from thinwire.loop.base._shards import LocalShards
from thinwire.loop.base._wrappers import (
    ddp_in,
    group_of,
    optimizers_of,
    ranks_of,
    release_frozen,
    unwrapped,
    why_unwrapped,
)
from thinwire.loop.core._refuse import SavedOnBuckets, Unsuited, refuse_sharded
from thinwire.loop.data._checks import divided_data, warn_of_unequal
from thinwire.loop.hooks._base import AbstractHook, Part, hook_of
from thinwire.loop.hooks._buckets import bucket_hook, by_buckets
from thinwire.loop.hooks._fallback import check_optimizers, check_world, check_wrapper, fall_back
from thinwire.loop.hooks._muted import LoopHook
from thinwire.loop.hooks._script import (
    ScriptOptimizers,
    call_before_training,
    carry_state,
    companion_hook,
    holds_all,
)
from thinwire.loop.launch import current_launch
from thinwire.loop.public import choose_method, distribute
from thinwire.loop.runtime.frozen import note_origin
from thinwire.methods import DDP, SSGD, Auto, Method
from thinwire.methods._fitting import Facts, fitted, fitted_line
from thinwire.units import format_size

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
        tw.ddp_hook(ddp)
        ...  # the loop as it is
        tw.finish()

    Call it on every rank before the first forward pass: after Accelerate's `prepare`, or after
    Fabric's `setup`. In one process it changes nothing.

    `ssgd` exchanges DDP's buckets during the backward pass. So do `topk` and `gtopk` where they
    select from gradients, as in "gtopk:paper"; their `density` then applies to each bucket. All
    other methods run as under `distribute`, and take its further arguments. The method's state is
    saved and loaded with the optimizer's.

    If one optimizer trains several wrapped models, call it with each; they then share one hook.
    Where no method suits the script, "auto" keeps DDP's exact gradients and says why.

    Args:
        model: a DistributedDataParallel model that spans all ranks and has no communication hook
            of the script's own, or a module that wraps one.
        method: "auto", a name in `thinwire methods`, `module:Class`, or a method. The default is
            "auto". `--method` on thinwire's command line overrides it.
        deadline: a wait for other ranks fails after a rank has been silent, or no data has moved,
            for this many seconds.
        interface: name or address of the network to use.
        optimizer: an optimizer or a list of them; by default the optimizers that hold the model's
            parameters.
        settings: the method's settings, such as `density=0.01`; see `distribute`.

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
    if not isinstance(model, nn.Module):
        raise InputError(
            f"model is a {type(model).__name__}; allowed: a torch.nn.Module. For several models, "
            "call ddp_hook() with each"
        )
    if (hook := companion_hook(ddp_in(model), asked.method, asked.given)) is not None:
        return hook
    optimizers = [optimizer] if isinstance(optimizer, Optimizer) else optimizer or []
    given = list(map(unwrapped, optimizers))
    hook, compare = asked.attach(model)
    if isinstance(hook, LoopHook):
        ScriptOptimizers(hook, model, given, compare)
        hook = hook.successor or hook
    else:
        _watch_buckets(hook, model, given)
    current_launch().on_start(model)
    return hook


def _watch_buckets(hook: AbstractHook, wrapped: nn.Module, given: Sequence[Optimizer]) -> None:
    """Compare the ranks' data, as a loop does at its first step, and carry the method's state."""
    if hook.comm.size > 1:
        data = Control(hook.comm).share(divided_data(hook.comm.size, unused=True), "data")
        if not hook.comm.rank:
            warn_of_unequal(data)

    def begin_late() -> None:
        carry_state(hook, wrapped, optimizers_of(hook.model))
        hook.before_training()

    optimizers = given or optimizers_of(hook.model)
    if given or holds_all(hook.model, optimizers):
        carry_state(hook, wrapped, optimizers)
    else:  # the script makes its optimizer later
        hook.before_training = begin_late
    call_before_training(ddp_in(wrapped) or wrapped, lambda: hook.before_training(), hook.undo)


@dataclass(frozen=True)
class HookSettings:
    """What a hook or a callback was asked for.

    Args:
        method: the method.
        options: further arguments of `distribute`.
        by_default: whether neither the script nor its launcher has named the method.
        given: see `AbstractHook`. `method` then still lacks the settings that suit the training.
    """

    method: Method
    options: Mapping[str, Any]
    by_default: bool = False
    given: Mapping[str, Any] | None = None

    @classmethod
    def of(cls, method: str | Method | None, **arguments: Any) -> HookSettings:
        """From the arguments of `ddp_hook`, with the launcher's method if it asks for one.

        Raises:
            InputError: an unknown method or setting, or an argument without effect.
        """
        options = {key: arguments.pop(key) for key in list(arguments) if key in _OPTIONS}
        launch = current_launch()
        if method is None:
            _refuse_settings_without_method(arguments)
        named, settings = launch.method_for(method or "auto", arguments)
        chosen, passes = choose_method(named, settings)
        given = given_settings(named, settings)
        idle = [key for key in options if key not in ("deadline", "interface")]
        as_buckets = passes == 1 and not idle
        if as_buckets and isinstance(chosen, DDP) and chosen == DDP(compress=chosen.compress):
            # DDP's own buckets and all-reduce, so whatever DDP takes works.
            chosen = SSGD(compress=chosen.compress)
        on_buckets = _begins_on_buckets(chosen, given)
        if launch.method is not None and on_buckets:  # they were for the script's method
            options = {key: value for key, value in options.items() if key not in idle}
        elif idle and on_buckets:
            raise InputError(
                f"{idle[0]} has no effect with ssgd, or with topk and gtopk on gradients, which "
                "work on DDP's buckets"
            )
        options |= {"accumulate": passes} if passes > 1 else {}
        by_default = method is None and launch.method is None
        return cls(chosen, options, by_default, given)

    def begin(self, wrapped: nn.Module, optimizers: Sequence[Any]) -> AbstractHook:
        """Start the method for a trainer, whose DDP may have left out its first broadcast."""
        hook, _ = self.attach(wrapped, compare=True)
        if isinstance(hook, LoopHook):
            plain = list(map(unwrapped, optimizers))
            try:
                for ddp in hook.wrappers:
                    check_wrapper(ddp)
                check_optimizers(hook.model, plain)
            except Unsuited as problem:
                hook = _hand_over(hook, problem, plain)
            else:
                hook.begin(plain)
        else:
            hook.check_optimizers(list(map(unwrapped, optimizers)))
        current_launch().on_start(wrapped)
        return hook

    @staticmethod
    def resume(hook: AbstractHook, parts: Mapping[int, Part], steps: int) -> AbstractHook:
        """`AbstractHook.resume` for a trainer. Returns the hook that trains from now on."""
        try:
            hook.resume(parts, steps)
        except SavedOnBuckets as problem:
            assert isinstance(hook, LoopHook)
            hook = _hand_over(hook, problem, [loop.optimizer for loop in hook.loops])
            hook.resume(parts, steps)
        return hook

    def attach(self, wrapped: nn.Module, compare: bool = False) -> tuple[AbstractHook, bool]:
        """Put a hook in the place of DDP's all-reduce; a `LoopHook` has yet to begin. All ranks
        call. May block.

        Returns:
            The hook, and whether DDP may have left the ranks with different weights.
        """
        refuse_sharded(wrapped)
        ddp = ddp_in(wrapped)
        model = wrapped if ddp is None else ddp.module
        is_sharded = isinstance(model, LocalShards)
        if ddp is None and size() > 1 and not is_sharded:
            raise InputError(
                f"the model is a {type(wrapped).__name__} without DistributedDataParallel, but "
                f"this is rank {rank()} of {size()}: {why_unwrapped(wrapped)}"
            )
        if ddp is not None and hook_of(model) is not None:
            raise InputError("the DDP model has a hook already: close() that one first")
        if ddp is not None and by_buckets(self.method):
            check_world(ddp)
        with ranks_of(ddp):
            ddp = ddp if size() > 1 else None
        kept = release_frozen(model)
        if ddp is not None and not (compare or kept):
            note_origin(model, {})  # after DDP's broadcast, random weights are equal too
            if not group_of(ddp).rank():
                _point_out_frozen(model)
        compare |= bool(kept)
        if _begins_on_buckets(self.method, self.given):
            if any(model.get_parameter(name).requires_grad for name in kept):
                raise InputError(
                    worded(
                        code="a parameter was unfrozen after tw.keep_frozen(). Unfreeze first",
                        flags="a parameter was unfrozen between wrapping the model in DDP and its "
                        f"first forward pass. Take {method_words('auto')}",
                    )
                )
            return self._attach_to_buckets(model, ddp, compare), compare
        hook = LoopHook(self.method, model, ddp, self.options)
        if ddp is not None:
            hook.given, hook.by_default = self.given, self.by_default
        elif is_sharded:
            hook.given = self.given
        hook.open()
        return hook, compare

    def _attach_to_buckets(
        self, model: nn.Module, ddp: DistributedDataParallel | None, compare: bool
    ) -> AbstractHook:
        """Buckets are sent before the first step, so the training's length isn't waited for."""
        if ddp is None or self.given is None:
            return bucket_hook(self.method, model, ddp, compare, self.options)
        kind, facts = type(self.method), Facts(ranks=group_of(ddp).size(), given=self.given)
        hook = bucket_hook(fitted(kind, facts), model, ddp, compare, self.options)
        hook.given = self.given
        if line := fitted_line(kind, facts):
            hook.say(line)
        return hook


def _begins_on_buckets(method: Method, given: Mapping[str, Any] | None) -> bool:
    """`topk` and `gtopk` select from updates, unless the user has asked for gradients."""
    return by_buckets(method) and (given is None or "select" in given)


def _refuse_settings_without_method(settings: Mapping[str, Any]) -> None:
    valid = [field.name for field in fields(Auto)]
    if unknown := [key for key in settings if key not in valid]:
        raise InputError(
            f'{unknown[0]} is not a setting of "auto", which is the default method. Name the '
            'method that it belongs to, as in method="gtopk", density=0.01'
        )


def _hand_over(hook: LoopHook, problem: Unsuited, optimizers: Sequence[Optimizer]) -> AbstractHook:
    """Replace a trainer's hook by the one that it falls back on. All ranks call. Blocks."""
    hook.hand_over()
    (successor,) = fall_back(problem, hook, {hook.model: next(iter(hook.wrappers), None)}, True)
    successor.check_optimizers(optimizers)
    return successor


def _point_out_frozen(model: nn.Module) -> None:
    frozen = sum(param.nbytes for param in model.parameters() if not param.requires_grad)
    if frozen > _MANY_FROZEN:
        tell(
            f"by default DDP broadcasts this model's {format_size(frozen)} of frozen weights at "
            "every start. "
            + worded(
                code="To avoid that, call tw.keep_frozen(model) before it is wrapped",
                flags="Every --method but ddp avoids that",
            )
        )

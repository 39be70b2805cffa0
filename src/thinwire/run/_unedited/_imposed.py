"""Gives a script a launcher's method, for `thinwire compare` and `thinwire run --method`.

The launch context gives the method to the script's own line of thinwire. A script without such a
line gets one: a Trainer gets the callback, and any other DDP model gets `ddp_hook`.
"""

from __future__ import annotations

import functools
import importlib
import os
import threading
import weakref
from collections.abc import Callable, MutableMapping
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from thinwire._base.advice import advise_flags
from thinwire._base.compiled import are_compiled
from thinwire._base.importing import when_imported
from thinwire._base.observing import tell
from thinwire._base.parts import Parts
from thinwire._base.patching import patch
from thinwire._base.thin_rounds import COMPILED_FROM
from thinwire.compress._native import load_change_kernels
from thinwire.loop import ddp_hook, log, rank, size
from thinwire.loop.interface import (
    NO_OPTIMIZER,
    AbstractHook,
    DealtLoaders,
    Forward,
    Listener,
    UnequalBatches,
    Unsuited,
    accept_fallback,
    check_world,
    choose_method,
    equalize_by_group,
    hook_of,
    keep_exact,
    note_objects,
    observer,
    open_hooks,
    optimized,
    optimizers_of,
    route_kept_steps,
    running,
    tell_of_equal_steps,
    watch_loads,
)
from thinwire.loop.launch import Launch, current_launch, set_launch
from thinwire.methods import Auto, Continuous, load_method
from thinwire.methods.serving import Served
from thinwire.run._unedited._frameworks import LIGHTNINGS, when_trainer_imported
from thinwire.run.settings import MethodSpec

SHARDED_METHODS = ("auto", "continuous")
"""Those that train a sharded model. Most others exchange DDP's buckets, send during the backward
pass, or copy the optimizer."""

_has_imposed = threading.Event()


def impose(
    spec: MethodSpec,
    on_start: Callable[[nn.Module], None],
    parts: Parts | None = "equal",
) -> UnequalBatches | None:
    """Have the script that runs next in this process train with a method.

    Args:
        spec: the method.
        on_start: called with the model whenever the method has begun to train one.
        parts: the ranks' shares of each batch; None for the default of `thinwire run`.

    Returns:
        What divides the batches; None if they stay equal.
    """
    # Loaded now, while the working folder is on the path.
    kind = load_method(spec.name)
    is_asynchronous = issubclass(kind, Served | Continuous)
    deals = is_asynchronous and choose_method(spec.name, spec.settings)[0].follows_speed
    may_deal = deals or kind in (Auto, Continuous)
    unequal = UnequalBatches(parts) if parts != "equal" and size() > 1 else None
    hooking = _Hooking(kind is Auto, DealtLoaders() if may_deal else None)

    def started(model: nn.Module) -> None:
        hooking.hooked.update(model.modules())
        on_start(model)
        if unequal is not None:
            unequal.on_start()
        if deals and open_hooks and rank() == 0 and _is_lightning(model):
            tell_of_equal_steps(open_hooks[-1].method, "Lightning counts the batches itself")

    set_launch(Launch(method=spec.name, settings=spec.settings, on_start=started, parts=parts))
    # The baseline `ddp` keeps PyTorch's first broadcast.
    wrap = functools.partial(_wrap, spec.name != "ddp", kind in (Auto, Continuous))
    observer.wrapping.listen(Listener.HOOKING, wrap)
    observer.new_parameters.listen(Listener.HOOKING, route_kept_steps)
    note_objects("torch.optim", "Optimizer")
    note_objects("torch.optim.lr_scheduler", "LRScheduler")
    add_trainer_callback()
    when_imported("accelerate.accelerator", _watch_accelerators)
    for name in LIGHTNINGS:
        when_imported(f"{name}.trainer.trainer", _add_to_lightning)
    return unequal


def has_imposed() -> bool:
    """Whether this process has given a method to a script that has no line of thinwire."""
    return _has_imposed.is_set()


def begin_hook(model: nn.Module) -> AbstractHook:
    """Give the method to a DDP model or to `LocalShards`, and log its loss. Blocks."""
    advise_flags(True)
    _has_imposed.set()
    hook = ddp_hook(model)
    _step_loss()
    return hook


def leave_to_script(habit: str, cost: str = "") -> None:
    """Under `auto`, let a script with an exchange of its own train as under torchrun.

    Args:
        habit: what the script does.
        cost: a sentence on what that costs, if it is known.
    """
    if rank() == 0:
        tell(
            f"the script {habit}, so it trains as under torchrun. thinwire can't send less, give "
            "faster ranks more work, or keep the weights if a host is lost" + (cost and f". {cost}")
        )
    current_launch().on_start(nn.Module())  # nothing says which module the script trains


# Trainers.

_added: weakref.WeakSet[Any] = weakref.WeakSet()


def add_trainer_callback() -> None:
    """Give every Trainer of transformers the callback when it is first used, unless it has it."""
    when_trainer_imported(_add_to_transformers)


def _add_to_transformers(internals: Any) -> None:
    from thinwire.integrations.transformers._checkpoints import train_from_agreed
    from thinwire.integrations.transformers._sharded import ShardedSteps

    def train(trainer: Any, plain: Any, checkpoint: Any) -> Any:
        if not _has_no_replicas(trainer):
            return train_from_agreed(trainer, plain, checkpoint)
        if not trainer.is_fsdp_enabled:
            return plain(checkpoint)
        trainer.add_callback(steps := ShardedSteps(trainer))
        try:
            return plain(checkpoint)
        finally:
            trainer.remove_callback(steps)

    internals.wrap_train(None, train)  # a callback that comes now can't do that
    for name in ("train", "evaluate", "predict"):  # an early score needs the later ones' scale
        internals.wrap(None, name, functools.partial(_with_callback, "transformers"))


def _has_no_replicas(trainer: Any) -> bool:
    """Whether its model is split, or is sharded and so left to `_sharding.py` or to the script."""
    if "_split_trainer" in vars(trainer):
        return True
    launch = current_launch()
    if (launch.method or launch.default) not in (*SHARDED_METHODS, "ssgd"):
        return False
    strategies = {kind.__name__ for kind in type(getattr(trainer, "strategy", None)).__mro__}
    return (
        getattr(trainer, "is_fsdp_enabled", False)
        or getattr(trainer, "is_deepspeed_enabled", False)
        or not strategies.isdisjoint(("FSDPStrategy", "DeepSpeedStrategy", "ModelParallelStrategy"))
    )


def _is_lightning(model: nn.Module) -> bool:
    kinds = (kind for module in model.modules() for kind in type(module).__mro__)
    return any(kind.__name__ == "LightningModule" for kind in kinds)


def _add_to_lightning(module: Any) -> None:
    around = functools.partial(_with_callback, "lightning")
    patch("lightning.pytorch.Trainer.fit", around, on=module.Trainer)


class _Imposition:
    """Notes that the script has no line of thinwire, also in a worker that unpickles this."""

    def __init__(self) -> None:
        advise_flags(True)
        _has_imposed.set()

    def __reduce__(self) -> tuple[Any, ...]:
        return _Imposition, ()


def _with_callback(framework: str, plain: Any, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Append the framework's `ThinwireCallback` if it is missing, and call the Trainer's method."""
    if _has_no_replicas(trainer):
        return plain(trainer, *args, **kwargs)
    callbacks = getattr(trainer, "callback_handler", trainer).callbacks
    integration = importlib.import_module(f"thinwire.integrations.{framework}")
    found = [each for each in callbacks if isinstance(each, integration.ThinwireCallback)]
    if not found:
        imposition = _Imposition()
        callbacks.append(added := integration.ThinwireCallback())
        vars(added)["_imposition"] = imposition
        _added.add(added)
    elif len(found) > 1 and found[0] in _added:  # the script has added its own since
        callbacks.remove(found[0])
    return plain(trainer, *args, **kwargs)


# DistributedDataParallel, also inside Accelerate and Fabric.


class _Hooking:
    """Hooks each DDP model at its first training pass in which it isn't frozen. By then the script
    has hooked it, if it ever will.

    Args:
        auto: whether the method is `auto`, which leaves a model to DDP if it can't be hooked.
        loaders: deals the batches, for a method that may go by speed.

    Attributes:
        hooked: the modules that a method trains or has trained, with their wrappers.
    """

    def __init__(self, auto: bool, loaders: DealtLoaders | None):
        self._auto, self._left_to_ddp = auto, False
        self.hooked: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._without_optimizer: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        # By wrapper: the parameters that an optimizer holds, while all of them are frozen.
        self._frozen: MutableMapping[nn.Module, list[nn.Parameter]] = weakref.WeakKeyDictionary()
        # By wrapper without an optimizer: the hook that sends its gradients, if one can.
        self._exact: MutableMapping[nn.Module, AbstractHook | None] = weakref.WeakKeyDictionary()
        self._loaders = loaders
        # By hook: the loops of the stage that the loaders follow; None before the first.
        self._stages: MutableMapping[AbstractHook, object] = weakref.WeakKeyDictionary()
        # The wrappers that have had a pass inside torch's step; None outside of such a step.
        self._in_step: list[DistributedDataParallel] | None = None
        observer.before_update.listen(Listener.HOOKING, self._on_step)
        observer.after_update.listen(Listener.HOOKING, self._after_step)
        observer.before_wrapper.listen(Listener.HOOKING, self._before_forward)
        if loaders is not None:
            observer.after_wrapper.listen(Listener.ON_DEMAND, self._follow_loaders)

    def _before_forward(self, forward: Forward) -> None:
        ddp = forward.module
        if not forward.has_gradients or ddp in self.hooked:
            return
        if self._in_step is None:
            self._hook(ddp)
        else:
            # A closure. No method can replace the step under way, so DDP must still average.
            self._in_step.append(ddp)

    def _after_step(self, _: torch.optim.Optimizer) -> None:
        wrappers, self._in_step = self._in_step or [], None
        for ddp in wrappers:
            if ddp not in self.hooked:
                self._hook(ddp)

    def _hook(self, ddp: DistributedDataParallel) -> None:
        if ddp in self._without_optimizer:
            if self._auto and not (self.hooked or self._left_to_ddp):  # it updates by hand
                self._leave_to_ddp(ddp, Unsuited(NO_OPTIMIZER))
                self.hooked.clear()  # an optimizer may still come
            elif self.hooked and ddp not in self._exact and _has_gradients(ddp):
                self._exact[ddp] = keep_exact(ddp)
            return
        if ddp in self._frozen and not any(param.requires_grad for param in self._frozen[ddp]):
            return
        self._frozen.pop(ddp, None)
        if not optimizers_of(ddp.module):
            self._wait_for_optimizer(ddp)
            return
        if (exact := self._exact.pop(ddp, None)) is not None:
            exact.close()
        advise_flags(True)  # also without --method, the script has no line of thinwire to change
        try:
            if self._auto:
                check_world(ddp)  # the other ranks may never come to connect
        except Unsuited as problem:
            self._leave_to_ddp(ddp, problem)
            return
        self._stages[begin_hook(ddp)] = None

    def _wait_for_optimizer(self, ddp: DistributedDataParallel) -> None:
        """The search for an optimizer is too slow to be repeated at each pass."""
        if optimizers := optimizers_of(ddp.module, frozen=True):  # as a GAN's critic may be now
            held = {id(param) for optimizer in optimizers for param in optimized(optimizer)}
            self._frozen[ddp] = [param for param in ddp.parameters() if id(param) in held]
            return
        # A trial pass, or a teacher that is never trained.
        self._without_optimizer.add(ddp)

    def _leave_to_ddp(self, ddp: DistributedDataParallel, problem: Unsuited) -> None:
        accept_fallback(problem, Auto(), speaks=rank() == 0 and not self._left_to_ddp)
        self._left_to_ddp = True
        current_launch().on_start(ddp)

    def _on_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """A model that has got its optimizer takes this step by DDP, and is hooked for the next."""
        self._in_step = []
        if self._without_optimizer:
            held = {id(param) for group in optimizer.param_groups for param in group["params"]}
            for ddp in list(self._without_optimizer):
                if any(id(param) in held for param in ddp.parameters()):
                    self._without_optimizer.remove(ddp)

    def _follow_loaders(self, forward: Forward, _: Any) -> None:
        hook = hook_of(forward.module.module)
        if self._loaders and hook and self._stages.get(hook, hook.loops) is not hook.loops:
            self._stages[hook] = hook.loops
            self._loaders.follow(hook)


def _has_gradients(model: nn.Module) -> bool:
    return any(param.grad is not None for param in model.parameters())


class _StepLoss:
    """Logs for a script that doesn't know thinwire: a step's loss is the sum of what the script
    calls `backward` on, since under accumulation each pass has its share."""

    def __init__(self) -> None:
        self._sum: torch.Tensor | None = None
        self._steps: list[int] = []
        observer.after_wrapper.listen(Listener.HOOKING, self._after_forward)
        observer.loss.listen(Listener.HOOKING, self._add)
        observer.before_update.listen(Listener.HOOKING, self._on_step)

    def _after_forward(self, *_: Any) -> None:
        """Forget a step on DDP's buckets that the script has skipped."""
        params = (param for hook in open_hooks for param in hook.model.parameters())
        if self._sum is not None and not running and all(x.grad is None for x in params):
            self._sum = None

    def _add(self, loss: torch.Tensor) -> None:
        # Under some methods only a server's optimizer steps, so a loop's own count decides.
        steps = [loop.worker.steps + loop.decisions.skipped for loop in running]
        share = loss.float().sum()
        if self._sum is not None and steps == self._steps:
            share = share + self._sum.to(share)
        self._sum = share
        self._steps = steps
        for loop in running if open_hooks else ():
            # Not by `log`, which would take each of these growing sums for a batch's loss.
            loop.body.see({"loss": self._sum})
            if loop.journal is not None:
                loop.journal.see_loss(self._sum)

    def _on_step(self, *_: Any) -> None:
        """On buckets every exchange counts as a step, so only whole sums may be logged."""
        if self._sum is not None and open_hooks and not running:
            log(loss=self._sum)
            self._sum = None


_step_loss = functools.cache(_StepLoss)
"""The one of this process, which begins to listen at the first call."""


def _watch_accelerators(module: Any) -> None:
    """A script loads its checkpoint before the hook exists, which then needs to know the folder."""

    def watched(init: Any, accelerator: Any, *args: Any, **kwargs: Any) -> None:
        init(accelerator, *args, **kwargs)
        watch_loads(accelerator)

    patch("accelerate.Accelerator.__init__", watched, on=module.Accelerator)


def _wrap(
    spares: bool,
    may_be_local: bool,
    init: Any,
    ddp: Any,
    module: nn.Module,
    *args: Any,
    **kwargs: Any,
) -> None:
    """Build DDP, which begins by broadcasting rank 0's whole model."""
    if (earlier := hook_of(module)) is not None:
        earlier.close()  # a second stage must begin with the model that all ranks share
    if may_be_local:
        _load_kernels(module)
    whole_world = not (kwargs.get("process_group") or kwargs.get("device_mesh"))
    if not (spares and whole_world and dist.is_initialized()):
        init(ddp, module, *args, **kwargs)
        return
    undo = patch("torch.nn.parallel.distributed._sync_module_states", _send_what_differs)
    try:
        init(ddp, module, *args, **kwargs)
    finally:
        undo()


def _load_kernels(module: nn.Module) -> None:
    """That takes a second. Here the ranks wait for each other anyway, and no step is timed."""
    trained = sum(param.numel() for param in module.parameters() if param.requires_grad)
    spans_hosts = int(os.environ.get("LOCAL_WORLD_SIZE", size())) < size()
    if spans_hosts and trained >= COMPILED_FROM and are_compiled():
        load_change_kernels()


def _send_what_differs(plain: Any, *args: Any, **options: Any) -> None:
    """In place of DDP's first broadcast. Ranks nearly always begin with the same weights, and on a
    slow link those would take as long as hundreds of steps."""
    if args or options.get("process_group") is not dist.group.WORLD or options.get("src"):
        plain(*args, **options)
        return
    module, ignored = options["module"], options["params_and_buffers_to_ignore"]
    buffers = module.named_buffers() if options.get("broadcast_buffers", True) else ()
    tensors = {name: x for name, x in [*module.named_parameters(), *buffers] if name not in ignored}
    if tensors and dist.get_world_size() > 1:
        equalize_by_group(tensors, next(iter(tensors.values())).device)

"""What frameworks put around a model and its optimizers, and how a method gets inside.

A framework exchanges gradients by DistributedDataParallel, and `distribute` would do so a second
time; `advice` names the line to write instead. Frameworks are recognised by the names of their
classes and modules; none is imported.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from thinwire._base import clock
from thinwire._base.advice import worded
from thinwire._base.patching import substitute
from thinwire._base.torch_internals import DDP_IGNORED, DDP_TRACED
from thinwire.loop.base._optimizer import optimized
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer

M = TypeVar("M", bound=nn.Module)

_KEPT = "_thinwire_kept_frozen"
_AROUND_OPTIMIZERS = {"AcceleratedOptimizer", "LightningOptimizer", "_FabricOptimizer"}

_CONTAINERS = {"OptimizersContainer"}
"""torchtitan's is an optimizer of all parameters, whose step only calls the true ones."""

_CALLBACK = "callbacks=[ThinwireCallback(method=...)], imported from thinwire.integrations"

_LINES = {
    "transformers": f"give the Trainer of transformers {_CALLBACK}.transformers",
    "accelerate": "with Accelerate, call tw.ddp_hook(model, method=...) after prepare()",
    "lightning": f"give the Trainer of Lightning {_CALLBACK}.lightning",
    "fabric": "with Fabric, call tw.ddp_hook(model, method=...) after setup()",
    "ddp": "call tw.ddp_hook(model, method=...) on the DistributedDataParallel model",
}
"""The line that takes the place of `distribute`, by framework."""

_PREPARED = {
    "AcceleratedOptimizer": "accelerate",
    "LightningOptimizer": "lightning",
    "_FabricModule": "fabric",
    "_FabricOptimizer": "fabric",
    "DistributedDataParallel": "ddp",
}

_LIGHTNINGS = ("lightning.fabric.fabric", "lightning_fabric.fabric")

_LOADED = {
    "transformers.trainer": "transformers",
    "accelerate.accelerator": "accelerate",
    **dict.fromkeys(_LIGHTNINGS, "fabric"),
}
"""Modules that a script has loaded if it uses a framework. Lightning's Trainer is missing: a model
in its hands can be told by itself, and Fabric comes with it."""


def keep_frozen(model: M) -> M:
    """Keep DistributedDataParallel from broadcasting a model's frozen weights when it wraps it.

        model, optimizer = accelerator.prepare(tw.keep_frozen(model), optimizer)
        tw.ddp_hook(model, method="diloco")

    `ddp_hook` then compares their digests and sends those that differ. The callbacks need no such
    call.

    Returns:
        The same model.
    """
    ignored = list(getattr(model, DDP_IGNORED, ()))
    named = model.named_parameters(remove_duplicate=False)
    kept = [name for name, param in named if not param.requires_grad and name not in ignored]
    vars(model).update({DDP_IGNORED: ignored + kept, _KEPT: vars(model).get(_KEPT, []) + kept})
    return model


def release_frozen(model: nn.Module) -> list[str]:
    """Undo `keep_frozen` for later wrappers; returns the names that it had kept."""
    kept = vars(model).pop(_KEPT, [])
    if kept:
        vars(model)[DDP_IGNORED] = sorted(set(vars(model)[DDP_IGNORED]) - set(kept))
    return kept


_noted: dict[type, weakref.WeakValueDictionary[int, Any]] = {}


def note_objects(module: str, name: str) -> None:
    """Keep a list of a class's objects for `alive`, which then searches no more. A training's first
    steps ask about ten times, and a search takes 0.1 s with torch alone."""
    kind: Any = getattr(sys.modules[module], name)
    if kind in _noted:
        return
    objects = weakref.WeakValueDictionary({id(x): x for x in alive(module, name)})
    _noted[kind] = objects

    # Copies and some subclasses don't call `__init__`. `inspect` must still show its signature.
    @functools.wraps(kind.__init__)
    def new(cls: type, /, *args: Any, **kwargs: Any) -> Any:
        plain: Any = super(kind, cls).__new__  # pyright: ignore[reportArgumentType]
        made = plain(cls) if plain is object.__new__ else plain(cls, *args, **kwargs)
        objects[id(made)] = made
        return made

    substitute(f"{module}.{name}.__new__", staticmethod(new))


@clock.setting_up()  # a search of a large heap takes as long as many steps
def alive(module: str, name: str, beside: object = None, frozen: bool = False) -> list[Any]:
    """The objects of a class, if its module is loaded. Nothing leads from a parameter to its
    optimizer, or from an optimizer to its scheduler or wrapper, so the collector is asked.

    Objects that `gc.freeze()` hides are searched too if `beside`, a model or optimizer, is one,
    and always with `frozen`. Unsloth freezes all objects around a training.
    """
    kind = getattr(sys.modules.get(module), name, None)
    if kind is None:
        return []
    kinds = [kind]
    for item in kinds:
        kinds += type.__subclasses__(item)
    # A subclass with a `__new__` of its own may make objects that aren't noted.
    if kind in _noted and all(item.__new__ is kind.__new__ for item in kinds):
        return list(_noted[kind].values())
    # Every instance refers to its class. `isinstance` would wake lazy proxies.
    referrers = gc.get_referrers(*kinds, *([] if beside is None else [type(beside)]))
    hidden = beside is not None and not any(item is beside for item in referrers)
    if hidden or (frozen and not any(item is kind for item in gc.get_referrers(kind.__mro__))):
        gc.unfreeze()
        referrers = gc.get_referrers(*kinds)
        gc.freeze()
    return [item for item in referrers if type(item) in kinds]


def ddp_in(model: nn.Module) -> DistributedDataParallel | None:
    """The DDP module that is the model or lies inside it."""
    return next((m for m in model.modules() if isinstance(m, DistributedDataParallel)), None)


def unwrapped(optimizer: Any) -> Optimizer:
    """The optimizer inside a framework's."""
    while any(kind.__name__ in _AROUND_OPTIMIZERS for kind in type(optimizer).__mro__):
        optimizer = optimizer.optimizer
    return optimizer


def optimizers_of(model: nn.Module, frozen: bool = False) -> list[Optimizer]:
    """The optimizers that train a model, in the order of their first parameters. With `frozen`,
    also those that hold only parameters which are frozen now."""
    params = enumerate(model.parameters())
    places = {id(param): place for place, param in params if param.requires_grad or frozen}

    def search() -> list[Optimizer]:
        optimizers = []
        for optimizer in alive("torch.optim", "Optimizer", model):
            if any(kind.__name__ in _CONTAINERS for kind in type(optimizer).__mro__):
                continue
            if "param_groups" in vars(optimizer) and unwrapped(optimizer) is optimizer:
                own = [places[id(p)] for p in optimized(optimizer) if id(p) in places]
                optimizers += [(min(own), optimizer)] if own else []
        return [optimizer for _, optimizer in sorted(optimizers, key=lambda pair: pair[0])]

    optimizers = search()
    if len(optimizers) > 1:  # an earlier stage's may be garbage
        optimizers.clear()
        gc.collect()
        optimizers = search()
    return optimizers


def refresh_scaled_steps(optimizer: Optimizer) -> None:
    """With float16, Accelerate calls the `step` that it saw in `prepare`: show it today's."""
    for wrapper in alive("accelerate.optimizer", "AcceleratedOptimizer", optimizer):
        if vars(wrapper).get("optimizer") is optimizer and wrapper.scaler is not None:
            noting = sys.modules["accelerate.optimizer"].patch_optimizer_step
            wrapper._optimizer_original_step_method = optimizer.step
            wrapper._optimizer_patched_step_method = noting(wrapper, optimizer.step)


@contextlib.contextmanager
def mute(ddp: DistributedDataParallel, on_forward: Callable[[bool], None]) -> Iterator[None]:
    """Within, DDP exchanges neither gradients nor buffers. Frameworks switch `no_sync` themselves,
    so it is set anew for each forward pass; `on_forward` gets whether they had wanted it."""
    wanted: list[tuple[bool, bool]] = []
    ended: list[bool] = []

    def assign(name: str, value: bool) -> None:
        object.__setattr__(ddp, name, value)  # a module's own is slow, and this is in each pass

    def before(*_: Any) -> None:
        if ended:  # by an earlier listener of this very forward pass
            return
        wanted.append((ddp.require_backward_grad_sync, vars(ddp).get(DDP_TRACED, False)))
        assign(DDP_TRACED, True)  # a static graph's first pass would exchange despite `no_sync`
        assign("require_backward_grad_sync", False)
        assign("require_forward_param_sync", False)
        on_forward(not wanted[-1][0])

    def after(*_: Any) -> None:
        if wanted:
            syncs, is_traced = wanted.pop()
            assign("require_backward_grad_sync", syncs)
            assign(DDP_TRACED, is_traced)

    with contextlib.ExitStack() as undo:
        undo.callback(ended.append, True)
        undo.callback(observer.before_forward(ddp, Listener.MUTING, before))
        undo.callback(observer.after_forward(ddp, Listener.MUTING, after))
        yield


@contextlib.contextmanager
def ranks_of(ddp: DistributedDataParallel | None) -> Iterator[None]:
    """Within, the environment has this process's rank, also where a framework has started the
    processes itself and told only torch."""
    group: Any = None if ddp is None else ddp.process_group
    place = {} if group is None else {"RANK": str(group.rank()), "WORLD_SIZE": str(group.size())}
    missing = [name for name in place if name not in os.environ]
    os.environ.update({name: place[name] for name in missing})
    try:
        yield
    finally:
        for name in missing:
            del os.environ[name]


def group_of(ddp: DistributedDataParallel) -> Any:
    """Return the wrapper's process group."""
    return ddp.process_group


def asked_by_thinwire() -> bool:
    """In a hook on `state_dict`: whether thinwire asked for it, as `tw.save` does."""
    frame: Any = sys._getframe(1)
    for package in ("thinwire.", "torch."):
        while frame.f_back and frame.f_globals.get("__name__", "").startswith(package):
            frame = frame.f_back
    return frame.f_globals.get("__name__", "").startswith("thinwire.")


def advice(model: nn.Module, optimizer: torch.optim.Optimizer) -> str | None:
    """Return what to do instead of `distribute`, if a framework has prepared its arguments.

    Returns:
        A clause such as "call tw.ddp_hook(...) ..."; None where both are plain.
    """
    framework = next(_frameworks(model, optimizer), None)
    # The Trainer of transformers prepares by Accelerate: what is loaded tells them apart.
    return remedy() if framework in ("accelerate", "ddp") else _LINES.get(framework or "")


def remedy() -> str:
    """What to do instead of `distribute` where DistributedDataParallel came around a plain model
    later: as `advice`, by the framework that the program has loaded."""
    loaded = [name for module, name in _LOADED.items() if module in sys.modules]
    return _LINES[loaded[0] if loaded else "ddp"]


def how_to_begin_again(model: nn.Module, optimizer: Optimizer, inside_ddp: bool) -> str:
    """How the user ends one stage of a training and begins the next, in their framework's words."""
    if not inside_ddp:
        return "call tw.finish() and distribute() again on every rank"
    if "lightning" in _frameworks(model, optimizer):
        return "call trainer.fit() once for each stage, each with its own configure_optimizers()"
    if remedy() == _LINES["transformers"]:
        return "train each stage with a Trainer of its own"
    return worded(
        code="call tw.finish(), wrap or prepare the model anew, and call tw.ddp_hook() again",
        flags="wrap or prepare the model anew",
    )


def why_unwrapped(model: nn.Module) -> str:
    """What to do where a model should be in DistributedDataParallel by now and isn't."""
    in_lightning = vars(model).get("_trainer") is not None  # whose metrics may import Accelerate
    in_accelerate = "accelerate.accelerator" in sys.modules and not in_lightning
    if in_accelerate and not torch.accelerator.is_available():
        return (
            "on CPUs Accelerate trains each rank by itself unless told otherwise, by "
            "Accelerator(cpu=True), or in a Trainer by TrainingArguments(use_cpu=True)"
        )
    if any(name in sys.modules for name in _LIGHTNINGS):
        return (
            "give Lightning strategy='ddp' and, as devices and num_nodes, what torchrun was given: "
            "otherwise it trains each rank by itself, or in a way that thinwire can't carry"
        )
    return "wrap it first (other wrappers, such as FullyShardedDataParallel, can't be hooked)" + (
        worded(code=", or take tw.distribute, which needs no wrapper", flags="")
    )


def _frameworks(model: nn.Module, optimizer: torch.optim.Optimizer) -> Iterator[str]:
    # A LightningModule that its Trainer trains; in a loop of one's own it is a plain model.
    trainer = vars(getattr(model, "module", model)).get("_trainer")
    if getattr(trainer, "training", False):
        yield "lightning"
    for part in (optimizer, model):
        for kind in type(part).__mro__:
            if kind.__name__ in _PREPARED:
                yield _PREPARED[kind.__name__]
    if vars(model).get("_is_accelerate_prepared"):  # a world of one: the model isn't wrapped
        yield "accelerate"

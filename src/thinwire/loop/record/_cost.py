"""The virtual time of a script's forward and backward passes.

The operations of each pass are counted while it runs, so frozen layers and recomputation cost what
they really do. Counting slows a pass down, so a count that has repeated for the same shapes is
reused. Evaluation is free, as it is in a comparison of tasks.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import nn

from thinwire._base.fibers import inside_backward
from thinwire._base.operations import FlopCount, Inputs
from thinwire._base.torch_internals import SCRIPTED, tree_leaves
from thinwire.loop.observer._calls import Forward
from thinwire.loop.observer._model_hooks import add_forward_hook, add_forward_pre_hook
from thinwire.wire.base import Work
from thinwire.wire.virtual.remote import RemoteComm

_REPEATS = 3
"""Equal counts after which a pass is taken not to depend on its data."""


class Overlapping(Protocol):
    """Spends a backward pass's time layer by layer, between its messages; see `Overlap`."""

    inputs: Inputs | None

    def charge(self, work: Work) -> bool:
        """Whether it takes this work."""
        ...


class _Counts:
    """Costs of passes by their shapes. The key None stands for shapes that can't be told."""

    def __init__(self) -> None:
        self._totals: dict[Hashable, list[int]] = {}
        self.known: dict[Hashable, float] = {}

    def add(self, key: Hashable, count: FlopCount, flops: float) -> None:
        totals = self._totals.setdefault(key, [])
        if key is not None and len(totals) < _REPEATS:
            totals.append(count.total)
            if totals == [count.total] * _REPEATS:
                self.known[key] = flops


@dataclass(eq=False)
class _Pass:
    """A forward pass that records gradients."""

    owner: ForwardCost
    key: Hashable
    flops: float = 0.0
    paid: bool = False
    count: FlopCount | None = None
    counting: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)


@dataclass
class _Process:
    """Shared by all models, since one may call another and a backward pass may cross several.

    Args:
        watching: in the order in which they were attached.
        calls: the hooked calls under way, outermost first. Only that one is a pass.
        keys: of the forward passes since the last backward pass.
        reached: the passes that the running backward pass goes through.
        deferred: their owners, and whether the owner's overlap takes the work.
        backward: costs of backward passes.
    """

    watching: list[ForwardCost] = field(default_factory=list)
    calls: list[tuple[ForwardCost, nn.Module, _Pass | None]] = field(default_factory=list)
    keys: list[Hashable] = field(default_factory=list)
    reached: dict[_Pass, None] = field(default_factory=dict)
    deferred: dict[ForwardCost, bool] = field(default_factory=dict)
    backward: _Counts = field(default_factory=_Counts)


_process = _Process()


class ForwardCost:
    """Charges a model's training passes to its rank's node.

    Where several watch one model, such as DDP's and a method's, the last one attached charges.

    Args:
        comm: of the rank.
        overlap: takes the backward passes whose time passes layer by layer.
    """

    def __init__(self, comm: RemoteComm, overlap: Overlapping | None):
        self._comm = comm
        self.overlap = overlap
        self._counts = _Counts()
        self._watches_parts = False
        self._checked: set[int] = set()
        self._remove: list[Callable[[], None]] = []

    def attach(self, model: nn.Module) -> None:
        """Watch the model's passes."""
        self._model = model
        self._weights = self._comm.operation_weights()
        self._watch(model)
        _process.watching.append(self)
        _process.backward = _Counts()

    def detach(self) -> None:
        """Let the model alone."""
        for remove in self._remove:
            remove()
        _process.watching.remove(self)

    def _watch(self, module: nn.Module) -> None:
        self._remove += [
            add_forward_pre_hook(module, self._before, with_kwargs=True),
            add_forward_hook(module, self._after),
        ]

    def _watch_parts(self) -> None:
        """For a script that calls `model.encoder(x)` or `model.loss(x)`, and not the model."""
        if not self._watches_parts:
            self._watches_parts = True
            for module in list(self._model.modules())[1:]:
                if not isinstance(module, SCRIPTED):
                    self._watch(module)

    def _before(self, module: nn.Module, args: Any, kwargs: Any) -> None:
        if [each for each in _process.watching if each._model is self._model][-1] is not self:
            return
        if _process.calls or not Forward.of(module, args, kwargs).trains:
            _process.calls.append((self, module, None))
            return
        if module is self._model and self.overlap is not None and self.overlap.inputs is None:
            self.overlap.inputs = Inputs.of(args, kwargs)
        forward = _Pass(self, _key(module, args, kwargs))
        _process.calls.append((self, module, forward))
        if forward.key in self._counts.known:
            forward.flops = self._counts.known[forward.key]
            if module.training:  # beforehand, so that the other ranks compute meanwhile
                self._pay(forward)
            return
        forward.count = forward.counting.enter_context(FlopCount())
        if id(module) not in self._checked:
            self._checked.add(id(module))
            forward.counting.enter_context(forward.count.checking_layers(module))

    def _after(self, module: nn.Module, args: Any, kwargs: Any, out: Any) -> None:
        if not _process.calls or _process.calls[-1][:2] != (self, module):
            return
        forward = _process.calls.pop()[2]
        if forward is None:
            return
        forward.counting.close()
        if forward.count is not None:
            forward.flops = self._priced(forward.count)
            self._counts.add(forward.key, forward.count, forward.flops)
        if module.training:  # in eval mode, only a backward pass shows that it trains
            self._pay(forward)
        _process.keys.append(forward.key)
        for leaf in _leaves(out):
            if isinstance(leaf, torch.Tensor) and leaf.grad_fn is not None:
                leaf.register_hook(lambda _: self._reach(forward))

    def _priced(self, count: FlopCount) -> float:
        for name in count.uncounted:
            self._comm.note(
                f"the arithmetic of {name} is not counted: simulated steps are too short"
            )
        return count.weighted(self._weights)

    def _pay(self, forward: _Pass) -> None:
        if not forward.paid:
            forward.paid = True
            self._comm.announce(Work(flops=forward.flops))

    def _reach(self, forward: _Pass) -> None:
        _process.reached[forward] = None
        if self not in _process.deferred:  # asked now, before this pass has completed a gradient
            _process.deferred[self] = self.overlap is not None and self.overlap.charge(Work())

    def _pay_backward(self, flops: float) -> None:
        if self.overlap is not None and _process.deferred.get(self):
            self.overlap.charge(Work(flops=flops))
        else:
            self._comm.announce(Work(flops=flops))


def charging_backward(backward: Callable[..., Any]) -> Callable[..., Any]:
    """`torch.autograd.backward` or `grad`, charged to the models that it goes through."""

    @functools.wraps(backward)
    def charged(*args: Any, **kwargs: Any) -> Any:
        rehearsal = bool(args) and getattr(args[0], "is_meta", False)  # see `backward_shares`
        if rehearsal or not _process.watching or _process.calls or inside_backward():
            return backward(*args, **kwargs)
        keys, _process.keys = _process.keys, []
        _process.reached, _process.deferred = {}, {}
        key = (backward, *keys) if keys and None not in keys else None
        flops = _process.backward.known.get(key)
        count = FlopCount() if flops is None else None
        with count or contextlib.nullcontext():
            result = backward(*args, **kwargs)
        if count is not None:
            flops = _process.watching[-1]._priced(count)
            _process.backward.add(key, count, flops)
        _charge(flops or 0.0, forward_seen=bool(keys))
        return result

    return charged


def _charge(flops: float, forward_seen: bool) -> None:
    """Divide a backward pass among the models that it reached, as their forward passes cost."""
    last = _process.watching[-1]
    reached = [forward for forward in _process.reached if forward.owner in _process.watching]
    total = sum(forward.flops for forward in reached)
    if not flops and not total:
        last._comm.note("a step has no matrix product or convolution, so it takes no virtual time")
    if total:
        for forward in reached:
            forward.owner._pay(forward)
            forward.owner._pay_backward(flops * (forward.flops / total))
    elif forward_seen:
        last._pay_backward(flops)
    else:
        last._pay_backward(1.5 * flops)  # the missed forward pass counts as half a backward one
        for each in _process.watching:
            each._watch_parts()


def _key(module: nn.Module, args: Any, kwargs: Any) -> Hashable:
    """What a pass's operations depend on; None if an argument may hide tensors."""
    shapes: list[Hashable] = []
    for leaf in tree_leaves((args, kwargs)):
        if isinstance(leaf, torch.Tensor) and not leaf.is_nested:
            shapes.append((leaf.shape, leaf.dtype, leaf.requires_grad))
        elif leaf is None or isinstance(leaf, int | float | str):
            shapes.append(leaf if isinstance(leaf, bool) else type(leaf))
        else:
            return None
    trained = bytes(param.requires_grad for param in module.parameters())
    return id(module), module.training, trained, *shapes


def _leaves(out: Any) -> list[Any]:
    """Also the attributes of objects that torch doesn't take apart, such as dataclasses."""
    leaves = tree_leaves(out)
    return leaves + tree_leaves([getattr(leaf, "__dict__", None) for leaf in leaves])

"""Steps beside the run's plain one: with a local step's settings, or by SGD on a method's vector.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import Any, Protocol, runtime_checkable

import torch

from thinwire._base.passes import step_bytes
from thinwire._base.torch_internals import step_hooks
from thinwire.compress.differences import outer_kernels
from thinwire.errors import InputError
from thinwire.wire.base import Comm, Work
from thinwire.worker.second_moment import Share, with_longer_memory

_OWN_DECAY = 0.1
"""An optimizer may set its own rate in a step. If that is within this share of the raised rate, it
was derived from it, and would be raised again and again."""


def step_work(params_P: torch.Tensor) -> Work:
    """An optimizer's step."""
    nbytes = step_bytes(params_P.numel(), params_P.itemsize)
    return Work(memory_bytes=nbytes, kind="step")


@contextlib.contextmanager
def rates_times(
    optimizer: torch.optim.Optimizer, lr_scale: float, share: Share | None = None
) -> Iterator[None]:
    """Multiply the learning rates for one step, and give it the β₂ that suits a rank's share.
    Schedulers, logs and checkpoints never see that.

    Raises:
        InputError: the optimizer has no learning rate.
    """
    groups = optimizer.param_groups if lr_scale != 1 else []
    if any(group.get("lr") is None for group in groups):
        raise InputError(
            f"lr_scale = {lr_scale:g}, but this {type(optimizer).__name__} has no learning rate: "
            "leave out lr_scale, or give the optimizer an lr"
        )
    raised = _Raised(optimizer, lr_scale, share)
    tables = step_hooks(optimizer) if groups or share else []
    modules = (getattr(hook, "__module__", "") for table in tables for hook in table.values())
    with contextlib.ExitStack() as undo:
        undo.callback(raised.restore)
        if all(str(module).startswith("thinwire.") for module in modules):
            raised.enter()
        else:  # a script's hook may step a scheduler, so ours are the innermost
            undo.enter_context(optimizer.register_step_pre_hook(raised.enter))
            handle = undo.enter_context(optimizer.register_step_post_hook(raised.leave))
            for key in [key for key in tables[1] if key != handle.id]:
                tables[1][key] = tables[1].pop(key)
        yield


class _Raised:
    """Raises rates and β₂ once, also where an optimizer's step calls that of its base class."""

    def __init__(self, optimizer: torch.optim.Optimizer, lr_scale: float, share: Share | None):
        self._optimizer = optimizer
        self._groups = optimizer.param_groups if lr_scale != 1 else []
        self._lr_scale = lr_scale
        self._share = share
        self._memory = contextlib.ExitStack()
        self._rates: list[tuple[dict[str, Any], Any, Any]] = []
        self._depth = 0

    def enter(self, *_: Any) -> None:
        self._depth += 1
        if self._depth == 1:
            self._rates = [(x, x["lr"], x["lr"] * self._lr_scale) for x in self._groups]
            for group, _plain, scaled in self._rates:
                group["lr"] = scaled
            if self._share is not None:
                self._memory.enter_context(with_longer_memory(self._optimizer, self._share))

    def leave(self, *_: Any) -> None:
        self._depth -= 1
        if not self._depth:
            self.restore()

    def restore(self) -> None:
        self._memory.close()
        rates, self._rates = self._rates, []
        for group, plain, scaled in rates:
            if (now := group["lr"]) is scaled:
                group["lr"] = plain
            elif abs(now - scaled) < min(_OWN_DECAY * scaled, abs(now - plain)):
                group["lr"] = now / self._lr_scale


@runtime_checkable
class Guessing(Protocol):
    """A body whose optimizer can take a step on trial."""

    optimizer: torch.optim.Optimizer

    def guess(self, direction: torch.Tensor) -> None:
        """Move the parameters by the optimizer's next step along (P,), and leave its state."""
        ...


def is_sgd(optimizer: torch.optim.Optimizer) -> bool:
    """Whether its steps are linear in the gradients, unlike those of Adam and its kin."""
    return isinstance(optimizer, torch.optim.SGD) or "SGD" in type(optimizer).__name__


@contextlib.contextmanager
def on_trial(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Within, the optimizer works on a copy of its state, which is dropped afterwards."""
    # Some optimizers count their steps in their groups, or in attributes.
    tables: list[dict[Any, Any]] = [vars(optimizer), optimizer.state, *optimizer.param_groups]
    after_step = step_hooks(optimizer)[1:2]  # a scheduler that is stepped there would count it
    originals = [dict(table) for table in (*tables, *after_step)]
    for table in tables[1:]:
        table.update({key: _copied(value) for key, value in table.items()})
    for hooks in after_step:
        hooks.clear()
    try:
        yield
    finally:
        for table, original in zip((*tables, *after_step), originals, strict=True):
            table.clear()
            table.update(original)


def _copied(value: Any) -> Any:
    """A copy of all but the parameters. `deepcopy` alone takes longer than a small model's step."""
    if isinstance(value, torch.Tensor):
        return value if isinstance(value, torch.nn.Parameter) else value.clone()
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    return list(map(_copied, value)) if type(value) is list else deepcopy(value)


class OwnOptimizer:
    """What `Worker.optimizer` gives: SGD with momentum, in torch's arithmetic.

    Args:
        comm: charged with the steps.
        params: (P,), stepped in place.
        rate: the learning rate of the next step.
        momentum: 0..1; its buffer is `moving`.
        moving: (P,), zeros at first; None without momentum.
        nesterov: whether momentum looks ahead.
        weight_decay: at least 0.

    Attributes:
        params: as given.
    """

    def __init__(
        self,
        comm: Comm,
        params: torch.Tensor,
        rate: Callable[[], float],
        momentum: float,
        moving: torch.Tensor | None,
        nesterov: bool,
        weight_decay: float,
    ):
        self.params = params
        self._comm = comm
        self._rate = rate
        self._momentum = momentum
        self._moving = moving
        self._nesterov = nesterov
        self._weight_decay = weight_decay

    def apply(self, direction: torch.Tensor, part: slice = slice(None)) -> None:
        """One step against a gradient-like vector, which is left as it is.

        Args:
            direction: (P,), or as long as the part.
            part: of the parameters; the others and their momentum stay.
        """
        with self._comm.phase("apply"):
            self._step(direction, part)
            self._comm.spend(step_work(self.params[part]))

    def _step(self, direction: torch.Tensor, part: slice) -> None:
        params = self.params[part]
        if self._weight_decay:
            direction = direction.add(params, alpha=self._weight_decay)
        if self._moving is not None:
            moving = self._moving[part].mul_(self._momentum).add_(direction)
            direction = direction.add(moving, alpha=self._momentum) if self._nesterov else moving
        params.add_(direction, alpha=-self._rate())

    def step_and_copy(self, direction: torch.Tensor, part: slice, copy: torch.Tensor) -> None:
        """As `apply`, then copy the part's parameters; in one pass over a large model. The caller
        charges the virtual time.

        Args:
            direction: as long as the part, contiguous, with the dtype of the parameters.
            part: of the parameters.
            copy: as long as the part, contiguous, of any device and dtype.
        """
        params = self.params[part]
        assert len(params) == len(direction) == len(copy)
        native = self._nesterov and not self._weight_decay and outer_kernels(self.params)
        if native and self._moving is not None:
            out = copy if copy.is_cpu and copy.dtype == params.dtype else torch.empty_like(params)
            arrays = params.numpy(), self._moving[part].numpy(), direction.numpy()
            native.nesterov(*arrays, self._momentum, self._rate(), out.numpy())
            if out is copy:
                return
        else:
            self._step(direction, part)
        copy.copy_(params)

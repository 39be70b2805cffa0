"""Lends a script's own parameter to the workers, who update it until the script needs its values.

The script holds the parameter in its optimizer and in lists of its own, so the object must stay.
It changes its class instead, as torch's lazy parameters do. Whatever a stand-in can't do with the
weights at the workers (saving, a penalty, clipping by value) ends the loan first, and then runs on
plain tensors. So a loan changes what a step costs, and never what it computes.
"""

from __future__ import annotations

import math
import weakref
from typing import Any

import torch
from torch import nn

from thinwire.coded._parts import hook_tables
from thinwire.coded._remote import Remote, RemoteWeight
from thinwire.coded._weights import CodedWeights
from thinwire.coded.master import Master

_WORTHWHILE = 3
"""Steps that a loan must last to save traffic: weights and momentum travel there and back."""
_MAX_FACTORS = 100
"""Backward passes of a step. A packet has room for the inputs and errors of 126."""


class _LentWeight(RemoteWeight):
    """`leftover` is the plain gradient of the step before the loan, until the script zeroes it."""

    leftover: torch.Tensor | None = None

    def drop_leftover(self) -> bool:
        """False if it must stay: it isn't zero, or the script holds it or a buffer around it."""
        if (grad := self.leftover) is None:
            return True
        if grad.any() or grad.untyped_storage().nbytes() > grad.nbytes:
            return False
        held = weakref.ref(grad)
        self.leftover = grad = None
        self.leftover = held()
        return self.leftover is None

    def _get_grad(self) -> torch.Tensor | None:
        return self.leftover if self.gradient is None else self.gradient

    def _replace_grad(self, grad: torch.Tensor | None) -> None:
        if grad is None:
            self.gradient = self.leftover = None
        elif grad is not self.grad:
            assert self.recall is not None
            self.recall(self)
            self.grad = grad

    grad: Any = property(_get_grad, _replace_grad)


def is_linear(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> bool:
    """Whether the workers can take this group's step on their coded blocks."""
    unusual = any(group.get(name) for name in ("dampening", "fused", "differentiable"))
    return type(optimizer) is torch.optim.SGD and not unusual


class Loan:
    """Who has one layer's weights: the script, or the workers.

    Attributes:
        weight: The script's parameter.
        optimizer: The optimizer whose steps the workers take; None while the weights aren't lent.
    """

    def __init__(self, master: Master, coded: CodedWeights, weight: torch.Tensor):
        self.weight: Any = weight
        self.optimizer: torch.optim.Optimizer | None = None
        self._master = master
        self._coded = coded
        self._steps = 0
        self._longest = 0
        self._pause = 0

    @property
    def is_steady(self) -> bool:
        """Whether a loan has lasted long enough to save traffic."""
        return self._longest >= _WORTHWHILE

    def before_step(self, optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> None:
        """End the loan unless the workers can take this step. Blocks."""
        same_rule = optimizer is self.optimizer and is_linear(optimizer, group)
        if not same_rule or self.weight.leftover is not None:
            self.end()

    def after_step(self, optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> None:
        """Lend the weights if the workers can update them, unless loans have been ending early."""
        self._steps += 1
        if self.optimizer is not None:
            self._longest = max(self._longest, self._steps)
        weight = self.weight
        if type(weight) is not nn.Parameter or self._steps <= self._pause:
            return
        # Workers would update half precision in float32, and so keep what the script rounds away.
        ordinary = weight.itemsize >= 4 and weight.is_contiguous() and not hook_tables(weight)
        if ordinary and weight.grad is not None and is_linear(optimizer, group):
            self._begin(optimizer)

    def _begin(self, optimizer: torch.optim.Optimizer) -> None:
        weight = self.weight
        values = _take_values(weight)
        if values is None:
            self._count_anew(in_vain=True)
            return
        momentum = optimizer.state.get(weight, {}).get("momentum_buffer")
        velocity = values.new_empty(0) if momentum is None else momentum.cpu()
        self._coded.restore([values, velocity], keep=True)
        weight.leftover, weight.grad = weight.grad, None
        weight.__class__ = _LentWeight
        weight.coded = self._coded
        weight.recall = self._recall
        weight.write = weight.copy_
        if momentum is not None:
            optimizer.state[weight]["momentum_buffer"] = self._master.hold_momentum(weight, None)
        self.optimizer = optimizer
        self._steps = 0

    def accumulate(self, pair: tuple[torch.Tensor, torch.Tensor]) -> bool:
        """Add a backward pass's input and error; False if the weights need a plain gradient."""
        if self.optimizer is None:
            return False
        weight = self.weight
        if weight.gradient is None:
            fits = weight.drop_leftover()
        else:
            fits = not weight.gradient.applied and len(weight.gradient.factors) < _MAX_FACTORS
        if fits:
            weight.accumulate(pair)
        else:
            self.end()
        return fits

    def end(self) -> None:
        """Make the weights, their gradient and their momentum plain tensors again. Blocks."""
        if self.optimizer is None:
            return
        weight = self.weight
        with torch.inference_mode(False), torch.no_grad():
            self._master.release()
            self._coded.backup = self._coded.wait_state()
            self._coded.updates = []
            grad = weight.grad
            for stand_in in (grad, weight.momentum):
                if isinstance(stand_in, Remote):
                    _make_plain(stand_in, torch.Tensor, stand_in.value())
            _make_plain(weight, nn.Parameter, self._coded.backup[0].clone())
            weight.grad = grad
        self.optimizer = None
        self._count_anew(in_vain=self._steps < _WORTHWHILE)

    def _count_anew(self, *, in_vain: bool) -> None:
        self._pause = 2 * self._pause + 1 if in_vain else 0
        self._steps = 0

    def _recall(self, stand_in: Remote) -> None:
        self.end()
        if isinstance(stand_in, Remote):  # the script has kept it from an earlier step
            _make_plain(stand_in, torch.Tensor, stand_in.value())


def _take_values(weight: torch.Tensor) -> torch.Tensor | None:
    """Free a parameter's memory and return its values, unless another tensor shares that memory.

    Such a tensor, as in a `state_dict()` that the script has kept, must go on seeing each update.
    """
    values = weight.detach().to("cpu", copy=True)
    memory = weakref.ref(weight.untyped_storage())
    place = weight.storage_offset(), weight.shape, weight.stride()
    weight.data = weight.new_full((), math.nan).expand(weight.shape)
    if (shared := memory()) is None:
        return values
    weight.data = weight.new_empty(0).set_(shared, *place)
    return None


def _make_plain(stand_in: Any, kind: type[torch.Tensor], values: torch.Tensor) -> None:
    for base in type(stand_in).__mro__:
        if issubclass(base, Remote):  # attributes that the script has set stay
            for name in base.__annotations__:
                vars(stand_in).pop(name, None)
    stand_in.__class__ = kind
    stand_in.data = values.to(stand_in.device)

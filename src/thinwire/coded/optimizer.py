"""Stochastic gradient descent for a model with coded layers."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from thinwire._base.torch_internals import tree_map_only
from thinwire.coded._remote import Remote, RemoteWeight, refuse
from thinwire.coded.master import Master


@contextmanager
def stepping_workers(optimizer: torch.optim.Optimizer, master: Master) -> Iterator[None]:
    """Around a step of SGD: hides the workers' weights from it, and then has the workers step."""
    settings = {
        param: _settings(optimizer, master, param, group)
        for group in optimizer.param_groups
        for param in group["params"]
        if isinstance(param, RemoteWeight) and param.grad is not None
    }
    hidden = {weight: weight.gradient for weight in settings}
    try:
        for weight in hidden:
            weight.gradient = None
        yield
    finally:
        for weight, gradient in hidden.items():
            weight.gradient = gradient
    master.comm.step += 1
    master.step(settings)


def _settings(
    optimizer: torch.optim.Optimizer, master: Master, weight: RemoteWeight, group: dict[str, Any]
) -> list[float]:
    if group["dampening"]:
        refuse("dampening")
    if group["momentum"]:
        state = optimizer.state[weight]
        state["momentum_buffer"] = master.hold_momentum(weight, state.get("momentum_buffer"))
    values = (float(group[name]) for name in ("lr", "momentum", "weight_decay"))
    return [*values, -1.0 if group["maximize"] else 1.0, float(group["nesterov"])]


class CodedSGD(torch.optim.SGD):
    """`torch.optim.SGD` for the master's parameters, and the same step on the workers' blocks.

    The blocks stay a code of the weights under everything that is linear in the gradient: momentum,
    Nesterov's too, weight decay, any schedule of the learning rate, and clipping by the norm. Adam
    and others that aren't need `CodedLinear(..., update="master")`, which works with any optimizer.

    Args:
        master: whose workers update.
        parameters: of the model, or groups of them. Empty: the weights of all coded layers.
        lr: learning rate.
        momentum: as of `torch.optim.SGD`.
        weight_decay: likewise.
        nesterov: likewise.
    """

    _master: Master | None = None
    """None in a copy, whose parameters are plain."""

    def __init__(
        self,
        master: Master,
        parameters: Iterable[Any],
        lr: float,
        momentum: float = 0.0,
        weight_decay: float = 0.0,
        *,
        nesterov: bool = False,
    ):
        self._master, master.updates_applied = master, True
        own: list[Any] = (
            [*parameters] or [*master.weights] or [torch.zeros(0, requires_grad=True, device="cpu")]
        )
        super().__init__(own, lr, momentum, weight_decay=weight_decay, nesterov=nesterov)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """As of `torch.optim.SGD`."""
        super().add_param_group(param_group)
        if master := self._master:
            remote = {p for p in param_group["params"] if isinstance(p, RemoteWeight)}
            master.optimized = remote | (master.optimized or set())

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """As of `torch.optim.SGD`; the workers are told, not waited for."""
        if (master := self._master) is None:
            return super().step(closure)
        with torch.enable_grad():
            loss = closure() if closure else None
        with stepping_workers(self, master):
            super().step()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        """As of `torch.optim.SGD`; the workers forget their gradients, too."""
        super().zero_grad(set_to_none)
        if self._master:
            self._master.release()

    def state_dict(self) -> dict[str, Any]:
        """That of `torch.optim.SGD` for the plain model. It fetches the workers' momentum."""
        return tree_map_only(Remote, Remote.value, super().state_dict())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """As of `torch.optim.SGD`. A state without the coded weights loads with a warning."""
        (saved, *more), own = state_dict["param_groups"], self.param_groups[0]["params"]
        plain = sum(not isinstance(p, RemoteWeight) for p in own)
        if not more and max(plain, 1) == len(saved["params"]) < len(own):
            keys = iter(saved["params"])
            params = [~i if isinstance(p, RemoteWeight) else next(keys) for i, p in enumerate(own)]
            state_dict = {**state_dict, "param_groups": [{**saved, "params": params}]}
            if saved["momentum"]:
                text = "this state has no momentum for the coded weights, so theirs starts at zero"
                warnings.warn(text, stacklevel=2)
        super().load_state_dict(state_dict)

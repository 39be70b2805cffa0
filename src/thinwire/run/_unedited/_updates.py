"""Notices a training outside DDP: one that uses no `torch.optim`, as Keras, fastai and updates by
hand do, and one that sums its gradients by itself or shards its model."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from thinwire._base.torch_internals import tree_leaves
from thinwire.loop.interface import Collective, Listener, nodes_behind, observer

_WATCHED = 4
_VALUES = 4096
"""The tensors of each backward pass that are looked at, and the values of each."""

_SUMMED_STEPS = 2
"""Steps whose gradients the script must have summed. A single sum may be of its first weights."""

_SHARDING = ("torch.distributed.fsdp.", "torch.distributed.tensor.", "deepspeed.", "fairscale.")
"""Packages that train a model of which a rank may hold only a part."""


def watch_updates(on_update: Callable[[], None]) -> list[Callable[[], None]]:
    """Call before each backward pass whose weights have changed since their last one.

    Passes alone prove nothing: some scripts estimate gradients for long before they train.
    """
    sums = WeakIdKeyDictionary()

    def before_backward(plain: Any, *args: Any, **kwargs: Any) -> Any:
        changed = False
        for weight in islice(_weights(tree_leaves((args, kwargs))), _WATCHED):
            if not weight.untyped_storage().nbytes():  # FSDP has freed it until the backward pass
                continue
            values = weight.detach().reshape(-1)[:: weight.numel() // _VALUES | 1]
            now = values.cpu().abs().double().nansum().item()
            changed |= sums.get(weight, now) != now
            sums[weight] = now
        if changed:
            on_update()
        return plain(*args, **kwargs)

    events = observer.backward, observer.gradient
    return [event.listen(Listener.LAUNCHER, before_backward) for event in events]


class OwnExchange:
    """Notices a script that sums its gradients by torch.distributed, as kohya's and nanochat's do.
    Between two updates, its sums then carry about as many values as a backward pass gives.

    It also notices a sharded model, whose library exchanges all that is needed.

    Args:
        on_found: called once, before a backward pass or a step, with what the script does.

    Attributes:
        stops: end the watching.
    """

    def __init__(self, on_found: Callable[[str], None]):
        self._on_found = on_found
        self._is_sharded = False
        self._is_found = False
        self._gradient_values = 0
        self._summed_values = 0
        self._num_summed_steps = 0
        self.stops = [
            observer.backward.listen(Listener.LAUNCHER, self._on_backward),
            observer.collective.listen(Listener.OWN_EXCHANGE, self._on_collective),
            observer.before_update.listen(Listener.LAUNCHER, self._on_step),
            *watch_updates(self._on_update),
        ]

    def _find(self, habit: str) -> None:
        if not self._is_found:
            self._is_found = True
            self._on_found(habit)

    def _on_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Tensor parallelism calls none of the usual collectives, but its parameters show it."""
        params = (param for group in optimizer.param_groups for param in group["params"])
        if self._is_sharded or any(type(param).__name__ == "DTensor" for param in params):
            self._find("shards its model")

    def _on_backward(self, plain: Any, *args: Any, **kwargs: Any) -> Any:
        values = sum(weight.numel() for weight in _weights(tree_leaves((args, kwargs))))
        self._gradient_values = max(self._gradient_values, values)
        return plain(*args, **kwargs)

    def _on_collective(self, make_call: Callable[[Collective], Any], call: Collective) -> Any:
        caller = _calling_module()
        self._is_sharded |= caller.startswith(_SHARDING)
        if "reduce" in call.name and not caller.startswith("torch.distributed."):
            tensors = [x for x in tree_leaves(call.arguments) if isinstance(x, torch.Tensor)]
            self._summed_values += sum(tensor.numel() for tensor in tensors)
        return make_call(call)

    def _on_update(self) -> None:
        # Half is enough, since the graph may also lead to inputs, or to another model.
        self._num_summed_steps += 0 < self._gradient_values <= 2 * self._summed_values
        self._summed_values = 0
        if self._is_sharded:
            self._find("shards its model")
        elif self._num_summed_steps == _SUMMED_STEPS:
            self._find("sums its gradients by itself")


def _calling_module() -> str:
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("thinwire."):
        frame = frame.f_back
    return frame.f_globals.get("__name__", "")


def _weights(outputs: list[Any]) -> Iterator[torch.Tensor]:
    """The leaves of the graph behind some tensors, the nearest first."""
    for node in nodes_behind(outputs):
        leaf: Any = getattr(node, "variable", None)
        if (
            type(leaf) in (torch.Tensor, torch.nn.Parameter)
            and not leaf.is_meta
            and leaf.layout is torch.strided
        ):
            yield leaf

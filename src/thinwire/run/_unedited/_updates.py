"""Notices a training that uses no `torch.optim`, as Keras, fastai and updates by hand do."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from thinwire._base.torch_internals import tree_leaves
from thinwire.loop.interface import Listener, nodes_behind, observer

_WATCHED = 4
_VALUES = 4096
"""The tensors of each backward pass that are looked at, and the values of each."""


def watch_updates(on_update: Callable[[], None]) -> list[Callable[[], None]]:
    """Call before each backward pass whose weights have changed since their last one.

    Passes alone prove nothing: some scripts estimate gradients for long before they train.
    """
    sums = WeakIdKeyDictionary()

    def before_backward(plain: Any, *args: Any, **kwargs: Any) -> Any:
        changed = False
        for weight in islice(_weights(tree_leaves((args, kwargs))), _WATCHED):
            values = weight.detach().reshape(-1)[:: weight.numel() // _VALUES | 1]
            now = values.cpu().abs().double().nansum().item()
            changed |= sums.get(weight, now) != now
            sums[weight] = now
        if changed:
            on_update()
        return plain(*args, **kwargs)

    events = observer.backward, observer.gradient
    return [event.listen(Listener.LAUNCHER, before_backward) for event in events]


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

"""Reports the script's GradScaler, and the losses on which the script calls `backward()`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from thinwire._base.devices import note_activations
from thinwire._base.patching import SharedPatch


def _scale(plain: Any, scaler: torch.GradScaler, outputs: Any) -> Any:
    for call in scalers.users:
        call(scaler)
    scaled = plain(scaler, outputs)
    if _losses.users and isinstance(scaled, torch.Tensor):
        vars(scaled)["_unscaled"] = outputs.detach()
    return scaled


def _backward(plain: Any, loss: torch.Tensor, *args: Any, **kwargs: Any) -> None:
    note_activations(loss.device)
    plain(loss, *args, **kwargs)
    for call in _losses.users if loss.numel() == 1 and not loss.is_meta else ():
        call(vars(loss).get("_unscaled", loss).detach())


scalers = SharedPatch({"torch.GradScaler.scale": _scale})
"""Its users are called with the GradScaler before it scales a loss."""

_losses = SharedPatch({"torch.Tensor.backward": _backward})


def watch_losses(call: Callable[[torch.Tensor], None]) -> Callable[[], object]:
    """Call with each backward pass's scalar, without a GradScaler's factor; returns how to stop.

    The tensor is the script's own, which it may overwrite. So copy what is read later.
    """
    stops = _losses.add(call), scalers.add(lambda _: None)
    return lambda: [stop() for stop in stops]


def nodes_behind(outputs: Iterable[Any]) -> Iterator[Any]:
    """The nodes of autograd's graph behind some tensors, the nearest first. A leaf's node has the
    tensor as `variable`."""
    nodes = deque(getattr(output, "grad_fn", None) for output in outputs)
    seen = set()
    while nodes:
        node: Any = nodes.popleft()
        if node is not None and node not in seen:
            seen.add(node)
            nodes.extend(parent for parent, _ in node.next_functions)
            yield node

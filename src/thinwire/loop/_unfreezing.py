"""Parameters that become trainable in the middle of a training."""

from __future__ import annotations

from typing import Any

import torch

from thinwire._base.flat import Flat
from thinwire.errors import InputError
from thinwire.loop._optimizer import optimized
from thinwire.methods import Method
from thinwire.worker import Worker


def take_in_unfrozen(
    method: Method, worker: Worker, flat: Flat, optimizer: torch.optim.Optimizer
) -> dict[str, Any]:
    """Lay the flat vectors out anew, and return the method's state for the new layout."""
    overlapped = method.traits.kind == "overlapped"
    if not (method.traits.resumable and method.equal_steps and not overlapped):
        raise InputError(
            "a parameter that was frozen when distribute() was called is trainable now, which "
            f"{type(method).__name__} doesn't support; call tw.finish() and distribute() "
            "again on every rank"
        )
    before = vars(worker.state)
    state: dict[str, Any] = flat.take_in(flat.model, optimized(optimizer), before, worker.models)
    for name, sizes in worker.by_layer.items():
        if sizes and name in before:
            state[name] = dict(zip(sizes, before[name].split([*sizes.values()]), strict=True))
        else:
            state.pop(name, None)
    return state

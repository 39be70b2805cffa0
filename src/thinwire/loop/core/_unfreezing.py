"""Parameters that become trainable in the middle of a training.

A script may switch `requires_grad` on, or add a parameter group as Lightning's BackboneFinetuning
does. The flat vectors and the method's memories then grow, and the method's program restarts.
"""

from __future__ import annotations

from typing import Any, NoReturn

import torch

from thinwire._base.advice import method_words, worded
from thinwire._base.flat import Flat
from thinwire.errors import InputError
from thinwire.loop.base._optimizer import optimized
from thinwire.methods import Method
from thinwire.worker import Worker


def can_unfreeze(method: Method, between_rounds: bool) -> bool:
    """Whether all ranks of a method can change their layers at one and the same point."""
    meets = method.follows_speed and method.steps_together and between_rounds
    return method.traits.resumable and (method.equal_steps or meets)


def refuse_unfreezing(method: Method, begin_again: str) -> NoReturn:
    """Raise the InputError for a method that can't take in further parameters here."""
    if method.follows_speed and method.steps_together:
        why = "inside a round of steps by speed"
        instead = worded(
            code='Unfreeze between two rounds, use pace="equal"',
            flags=f"Take {method_words('localsgd')}, whose ranks take equal steps",
        )
    else:
        why = f"which {type(method).__name__} doesn't support"
        instead = "Use a method without a server, such as auto, ssgd or localsgd"
    raise InputError(
        f"a parameter that was frozen when the training began is trained now, {why}. {instead}, "
        f"or {begin_again}"
    )


def take_in_unfrozen(
    worker: Worker, flat: Flat, optimizer: torch.optim.Optimizer
) -> dict[str, Any]:
    """Lay the flat vectors out anew, and return the method's state for the new layout."""
    # Methods that send during backward keep a column for each layer. They measure these anew.
    table = (2, len(flat.layers))
    before = {
        name: x
        for name, x in vars(worker.state).items()
        if x.is_floating_point() or x.shape != table
    }
    state: dict[str, Any] = flat.take_in(flat.model, optimized(optimizer), before, worker.models)
    for name, sizes in worker.by_layer.items():
        if sizes and name in before:
            state[name] = dict(zip(sizes, before[name].split([*sizes.values()]), strict=True))
        else:
            state.pop(name, None)
    return state

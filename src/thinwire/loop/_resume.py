"""The method's state alone, for users who save the model and the optimizer themselves."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from thinwire.errors import InputError
from thinwire.loop._loop import Loop
from thinwire.runtime.checkpoint import refuse_unresumable

__all__ = ["load_method_state", "method_state"]

_FORMAT = 1


def method_state(loop: Loop) -> dict[str, Any]:
    """What the method must remember, copied.

    Raises:
        InputError: a method that can't be gone on with, or inside a step.
    """
    refuse_unresumable(loop.method, "state_dict()")
    if loop.method.num_servers:
        raise InputError(
            f"state_dict(): {type(loop.method).__name__} keeps the model on a server, of which "
            "this would save nothing; tw.save() and tw.load() do"
        )
    if not loop.between_steps:
        raise InputError(
            "state_dict() inside a step: call it after optimizer.step() and before the next "
            "forward pass, and before tw.finish()"
        )
    return {**_identity(loop), **vars(copy.deepcopy(loop.runner.method_state()))}


def load_method_state(loop: Loop, state: Mapping[str, Any]) -> None:
    """Begin where `method_state` was called. All ranks call. Blocks.

    Raises:
        InputError: another run's, method's or rank's state, or after a step.
    """
    refuse_unresumable(loop.method, "load_state_dict()")
    if loop.steps or loop.inside_step:
        raise InputError("load_state_dict() after a step: call it right after distribute()")
    for key, value in _identity(loop).items():
        if state.get(key) != value:
            raise InputError(
                f"the checkpoint is of {key} {state.get(key)}, this is {key} {value}; each "
                "rank loads its own, of a run with the same method on as many ranks (tw.save() "
                "and tw.load() allow another number)"
            )
    steps = int(state["steps"])
    if loop.comm.size > 1:
        told = loop.talk.share(steps, "resumed steps")
        if len(set(told)) > 1:
            raise InputError(f"the ranks' checkpoints are of different steps, by rank: {told}")
    loop.go_on(steps, state["state"], state["rng"], state["shared_rng"])


def _identity(loop: Loop) -> dict[str, Any]:
    """What a checkpoint and the run that it is loaded into must have in common."""
    comm = loop.comm
    return {"format": _FORMAT, "method": repr(loop.method), "rank": comm.rank, "size": comm.size}

"""When a loop can be saved and loaded, and the method's state for users' own checkpoints."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Mapping, Sequence
from typing import Any

from thinwire._base.observing import tell
from thinwire._base.torch_internals import mark_stepped
from thinwire.errors import InputError
from thinwire.loop._body import GRADIENT
from thinwire.loop._loop import Loop
from thinwire.loop._stats import own_grads
from thinwire.runtime.checkpoint import refuse_unresumable
from thinwire.runtime.frozen import listed, unwrapped

_FORMAT = 1


def can_save(loop: Loop) -> bool:
    """Whether the loop is between two steps, of which the first may have been skipped."""
    if loop.between_steps or loop.method.paced:
        return loop.between_steps
    if loop.inside_step and not (
        loop.body.wants is GRADIENT and (loop.decisions.skipped or loop.comm.size == 1)
    ):
        return False
    sizes = [grad.abs().sum() for grad in own_grads(loop.flat)]
    return loop.decisions.void or not any(sizes) or not all(size.isfinite() for size in sizes)


def trained_layers(loop: Loop) -> list[str]:
    """The parameters that the method's state is laid out for."""
    return list(unwrapped({layer.name: layer for layer in loop.flat.layers}))


def match_layers(loop: Loop, saved: Sequence[str] | None) -> None:
    """Lay the loop out as the saved one, which may have frozen or unfrozen layers on its way.

    Raises:
        InputError: the method can't change its layers.
    """
    params, own = unwrapped(dict(loop.model.named_parameters())), trained_layers(loop)
    differ = sorted(set(saved or own) ^ set(own))
    matters = vars(loop.worker.state) or not loop.method.traits.lockstep
    if not (saved and differ and matters and params.keys() >= set(saved)):
        return
    vars(loop.worker.state).clear()  # the checkpoint's follows
    words = f"the checkpoint and this model differ in what is frozen: {listed(differ)}"
    flags = {name: params[name].requires_grad for name in (*saved, *own)}
    try:
        for name in flags:
            params[name].requires_grad_(name in saved)
        with contextlib.suppress(InputError):
            loop._thaw()
    finally:
        for name, flag in flags.items():
            params[name].requires_grad_(flag)
    if set(trained_layers(loop)) != set(saved):
        raise InputError(f"{words}. Freeze the same parameters before distribute()")
    if not loop.comm.rank:
        tell(f"{words}. The script's requires_grad is used")


def method_state(loop: Loop) -> dict[str, Any]:
    """What the method must remember, copied.

    Raises:
        InputError: a method that can't be gone on with, or inside a step.
    """
    refuse_unresumable(loop.method, "state_dict()")
    if loop.method.num_servers:
        raise InputError(
            f"state_dict(): {type(loop.method).__name__} keeps the model on a server, whose state "
            "this doesn't save; use tw.save() and tw.load()"
        )
    if not can_save(loop):
        raise InputError(
            "state_dict() inside a step: call it after optimizer.step() and before the next "
            "forward pass, and before tw.finish()"
        )
    state = vars(copy.deepcopy(loop.runner.method_state()))
    return {**_identity(loop), **state, "layers": trained_layers(loop)}


def load_method_state(loop: Loop, state: Mapping[str, Any]) -> None:
    """Begin where `method_state` was called. All ranks call. Blocks.

    Raises:
        InputError: another run's, method's or rank's state, or after a step.
    """
    refuse_unresumable(loop.method, "load_state_dict()")
    if loop.steps or loop.inside_step:
        raise InputError("load_state_dict() after a step: call it right after distribute()")
    loop.adopt(str(state.get("method")), loop.comm.size, state.get("steps", 0))
    for key, value in _identity(loop).items():
        if state.get(key) != value:
            raise InputError(
                f"the checkpoint has {key} {state.get(key)}, but this process has {key} {value}. "
                "Each rank must load its own state, saved with the same method and world size "
                "(tw.save() and tw.load() allow another world size)"
            )
    steps = int(state["steps"])
    if loop.comm.size > 1 and loop.method.traits.synchronous:
        told = loop.talk.share(steps, "resumed steps")
        if len(set(told)) > 1:
            raise InputError(f"the ranks' checkpoints are from different steps, by rank: {told}")
    match_layers(loop, state.get("layers"))
    mark_stepped(loop.optimizer)  # or a scheduler warns after the empty rest of an epoch
    loop.go_on(steps, state["state"], state["rng"], state["shared_rng"])


def _identity(loop: Loop) -> dict[str, Any]:
    """What a checkpoint and the run that it is loaded into must have in common."""
    comm = loop.comm
    return {"format": _FORMAT, "method": repr(loop.method), "rank": comm.rank, "size": comm.size}

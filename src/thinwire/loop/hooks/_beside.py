"""Tells each hooked model when the rank is about to wait for the others because of another model.

A rank that saves asks the other ranks for their weights, and waits for the answer. Those ranks may
meanwhile go on to another model's exchange, and wait there for the rank that saves. `Sharing` knows
of the script's collectives and of its own model's steps, and learns of these waits here.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from functools import partial

import torch
from torch.nn.parallel import DistributedDataParallel

from thinwire._base.fibers import inside_backward
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._model_hooks import add_forward_pre_hook
from thinwire.loop.core._states import State
from thinwire.loop.hooks._base import hook_of
from thinwire.loop.hooks._wrappers import alive
from thinwire.loop.launch import current_launch
from thinwire.loop.shared._sharing import Sharing
from thinwire.methods import Continuous

_sharings: list[Sharing] = []
"""Those of the hooks that are training."""


def train_beside_others(
    sharing: Sharing, loops: Sequence[Loop], undo: contextlib.ExitStack
) -> None:
    """Have a hook's training and all others tell each other of their waits, until `undo` ends."""
    _sharings.append(sharing)
    undo.callback(_sharings.remove, sharing)
    sharing.before_waiting = partial(before_meeting, sharing)
    for loop in loops:
        loop.before_step.append(partial(_before_step, sharing, loop))
        loop.after_step.append(partial(_after_step, sharing))
    has_searched = False

    def watch_wrappers() -> None:
        """After the first step, since a script may wrap further models after it has hooked one."""
        nonlocal has_searched
        if not has_searched:
            has_searched = True
            for ddp in alive("torch.nn.parallel", "DistributedDataParallel", loops[0].optimizer):
                if "reducer" in vars(ddp) and not _is_muted(ddp):
                    undo.callback(add_forward_pre_hook(ddp, before_wrapper))

    # A launcher sees every call of a wrapper, and tells of it.
    if current_launch().record is None and not loops[0].comm.simulated:
        loops[0].after_step.append(watch_wrappers)


def before_meeting(own: Sharing | None = None) -> None:
    """A rare wait is about to begin, as when a hook begins or ends, or a model is saved. Offer the
    weights of all models but `own`."""
    for sharing in _others(own):
        sharing.before_meeting()


def before_wrapper(ddp: DistributedDataParallel, *_: object) -> None:
    """A wrapper is called. Unless it is muted, it may send its buffers now and gradients next."""
    if not _sharings or inside_backward() or _is_muted(ddp):
        return
    # Only passes that all ranks make may count, and one rank may evaluate alone.
    sends_gradients = torch.is_grad_enabled() and ddp.require_backward_grad_sync
    sends_gradients = sends_gradients and any(param.requires_grad for param in ddp.parameters())
    if sends_gradients or ddp.will_sync_module_buffers():
        for sharing in _sharings:
            sharing.before_collective()


def _is_muted(ddp: DistributedDataParallel) -> bool:
    hook = hook_of(ddp.module)
    return hook is not None and not hook.is_on_buckets


def _others(own: Sharing | None) -> list[Sharing]:
    return [sharing for sharing in _sharings if sharing is not own]


def _before_step(own: Sharing, loop: Loop) -> None:
    is_exchanged = loop.state in (State.EXCHANGED, State.STEP_TAKEN)
    if len(_sharings) > 1 and not is_exchanged and _step_waits(loop):
        for sharing in _others(own):
            sharing.before_collective()


def _step_waits(loop: Loop) -> bool:
    """Whether the step that begins needs the other ranks' scripts to come to it too."""
    method = loop.method
    if not loop.steps or (loop.chooser is not None and loop.chooser.pending):
        return True
    if isinstance(method, Continuous) or not method.steps_together:
        return False
    return method.traits.lockstep or (loop.steps + 1) % method.period == 0


def _after_step(own: Sharing) -> None:
    for sharing in _others(own):
        sharing.after_other_step()

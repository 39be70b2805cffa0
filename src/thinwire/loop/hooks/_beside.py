"""Tells each hooked model when the rank is about to wait for the others because of another model.

A rank that saves asks the other ranks for their weights, and waits for the answer. Those ranks may
meanwhile go on to another model's exchange, and wait there for the rank that saves. `Sharing` knows
of the script's collectives and of its own model's steps, and learns of these waits here.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from functools import partial

from torch.nn.parallel import DistributedDataParallel

from thinwire.loop.core._loop import Loop
from thinwire.loop.core._states import State
from thinwire.loop.hooks._base import hook_of
from thinwire.loop.observer._calls import Forward
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.shared._sharing import Sharing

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
        loop.events.before_step.listen(Listener.OTHER_MODELS, partial(_before_step, sharing, loop))
        loop.events.after_step.listen(Listener.OTHER_MODELS, partial(_after_step, sharing))
    if not loops[0].comm.simulated:  # there no rank can ask for the others' weights
        on_wrapper = partial(_before_wrapper, sharing)
        undo.callback(observer.before_wrapper.listen(Listener.OTHER_MODELS, on_wrapper))


def before_meeting(own: Sharing | None = None) -> None:
    """A rare wait is about to begin, as when a hook begins or ends, or a model is saved. Offer the
    weights of all models but `own`."""
    for sharing in _others(own):
        sharing.before_meeting()


def _before_wrapper(sharing: Sharing, forward: Forward) -> None:
    """A wrapper is called. Unless it is muted, it may send its buffers now and gradients next."""
    if forward.is_repeated or _is_muted(forward.module):
        return
    ddp = forward.module
    # Only passes that all ranks make may count, and one rank may evaluate alone.
    sends_gradients = forward.has_gradients and ddp.require_backward_grad_sync
    sends_gradients = sends_gradients and any(param.requires_grad for param in ddp.parameters())
    if sends_gradients or ddp.will_sync_module_buffers():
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
    if method.in_background or not method.steps_together:
        return False
    return method.traits.lockstep or (loop.steps + 1) % method.period == 0


def _after_step(own: Sharing) -> None:
    for sharing in _others(own):
        sharing.after_other_step()

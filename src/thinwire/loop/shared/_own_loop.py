"""One model on all ranks of an own loop: at the first step, in an evaluation, and at the end.

Each of these compares digests tensor by tensor and sends only what differs. Trained parameters
become the ranks' mean. Frozen parameters and buffers become rank 0's, since a mean of counters or
of unrelated weights means nothing.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn

from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.loop.base._equalize import (
    channel_of,
    equalize,
    find_differing,
    named_weights,
    send_missing,
    tensors_in,
)
from thinwire.loop.core._catching_up import before_waiting
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._running import running
from thinwire.loop.hooks._base import open_hooks
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.runtime.frozen import listed
from thinwire.loop.shared._files import watch_files
from thinwire.loop.shared._mean import Weights, find_mean
from thinwire.loop.shared._model import Swap
from thinwire.loop.shared._sharing import Sharing

sharings: list[Sharing] = []
"""One for each running `distribute` whose ranks take steps of their own."""


def keep_one_model(loops: Sequence[Loop]) -> None:
    """Have the loops of one `distribute` check their model at the first step and at the end, and
    look at the files that the script writes."""
    last = loops[-1]
    if last.comm.size == 1:
        return
    for loop in loops:
        loop.decisions.before_first_step.append(partial(_start_alike, loop))
        loop.after_last_step = _end_alike
    if not last.method.traits.lockstep:
        undo = contextlib.ExitStack()
        last.stops.append(undo.close)
        sharings.append(sharing := Sharing(last.model, loops, undo))
        before_waiting.append(sharing.before_collective)
        undo.callback(sharings.remove, sharing)
        undo.callback(before_waiting.remove, sharing.before_collective)
        undo.callback(watch_files(sharing))
        before_end = partial(sharing.before_end, failed=False)
        loops[0].events.before_finish.listen(Listener.ONE_MODEL, before_end)
        last.after_last_step = partial(_end_alike, sharing=sharing)


def _start_alike(loop: Loop) -> None:
    """Before the first step, follow weights that the script has loaded since `distribute`: give
    rank 0's to the servers and to ranks that have others. All ranks call. Blocks."""
    if loop.steps and not loop.method.traits.lockstep:
        return  # each rank has resumed with its own model
    flat = loop.flat
    flat.pull()
    for served in loop.body.served if not loop.steps else ():
        served.params.copy_(flat.params_P.data)
    if loop.comm.simulated:  # a meeting here would change the times that are simulated
        return
    missing = find_differing(loop.control, _trained([loop]))
    if not missing:
        return
    send_missing(loop.control, missing)
    flat.pull()
    for name in loop.worker.models:
        getattr(loop.worker.state, name).copy_(flat.params_P.data)
    if loop.comm.rank == 0:
        ranks = ", ".join(map(str, sorted({rank for group in missing for rank in group})))
        names = list(tensors_in(missing))
        warnings.warn(
            f"at the first step, rank {ranks} had other weights than rank 0 ({listed(names)}); all "
            "ranks have rank 0's now. Load weights before distribute(), or on every rank",
            stacklevel=2,
        )


@contextlib.contextmanager
def shared_model(model: nn.Module) -> Iterator[None]:
    """Within, all connected ranks hold the same model. All ranks enter. Blocks.

    Args:
        model: any module, also one that no loop trains, such as a moving average.
    """
    with contextlib.ExitStack() as undo:
        if running and running[0].comm.size > 1:
            for hook in open_hooks:
                undo.enter_context(hook.shared())
            control, exchanged = running[0].control, set(map(id, _trained(running).values()))
            trained = {name: p for name, p in model.named_parameters() if id(p) in exchanged}
            rest = {name: x for name, x in named_weights(model) if name not in trained}
            with torch.inference_mode(False):
                missing = find_differing(control, rest)
                for tensor in tensors_in(missing).values():
                    undo.callback(tensor.copy_, tensor.to("cpu", copy=True))
                send_missing(channel_of(control, timed=False), missing)
                owner = next((x.model for x in sharings if x.model.module is model), None)
                own = owner.weights_of(trained, {}) if owner else Weights(dict(trained), {})
                undo.callback(Swap(trained, find_mean(control, own).params).undo)
            for sharing in sharings:
                sharing.model.note_shared(trained.values())
                if exchanged <= set(map(id, trained.values())):
                    undo.enter_context(sharing.evaluating())
        yield


def _end_alike(loop: Loop, sharing: Sharing | None = None) -> None:
    """Leave the same model on all ranks, once the method has ended. All ranks call. Blocks.

    Trainable parameters that no loop exchanges stay each rank's own, as a warning has said.
    """
    if sharing is not None:
        sharing.restore_edits()
    trained = _trained([loop])
    for name, mean in find_mean(loop.control, Weights(dict(trained), {})).params.items():
        trained[name].data.copy_(mean)
    loop.flat.pull()
    if not any(other.model is loop.model for other in running if other is not loop):
        # The model's last loop does the rest.
        rest = {name: x for name, x in named_weights(loop.model) if not x.requires_grad}
        equalize(channel_of(loop.control, timed=False), rest)
    if sharing is not None:
        sharing.stop()


def keep_own_weights(loop: Loop) -> dict[str, Any]:
    """For `tw.state_dict()`: let further files of this step hold the rank's own weights.

    Returns:
        What a file of this step has got the mean of before: by name, the mean's digest and the
        rank's own values.
    """
    own = {}
    for sharing in (sharing for sharing in sharings if sharing.model.module is loop.model):
        sharing.resumable_at, (step, digests) = sharing.loop.steps, sharing.saved
        for name, digest in digests.items() if step == sharing.loop.steps else ():
            own[name] = [digest, loop.model.get_parameter(name).detach().to("cpu", copy=True)]
    return own


def restore_own_weights(loop: Loop, own: Mapping[str, Any]) -> None:
    """Replace the mean by what `keep_own_weights` has returned. The script may load its model
    before or after the method's state, so this happens now and at the first forward pass."""

    def restore() -> None:
        for name, (digest, values) in own.items():
            if fingerprint(param := loop.model.get_parameter(name)) == digest:
                param.data.copy_(values)
        loop.flat.pull()

    def on_forward(*_: Any) -> None:
        once.close()
        restore()

    restore()
    once = contextlib.ExitStack()
    once.callback(observer.before_forward(loop.model, Listener.OWN_WEIGHTS, on_forward))
    loop.stops.append(once.close)


def _trained(loops: Sequence[Loop]) -> dict[str, nn.Parameter]:
    return {
        f"{index}: {layer.name}" if index else layer.name: param
        for index, loop in enumerate(loops)
        for layer, param in zip(loop.flat.layers, loop.flat.params, strict=True)
    }

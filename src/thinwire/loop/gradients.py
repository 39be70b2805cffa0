"""Between `backward` and `optimizer.step()`: `exchange`, `weigh`, `stats`, clipping, GradScaler.

Under DistributedDataParallel `grad` holds the ranks' mean after the backward pass. Here the
exchange comes later, so clipping triggers it. Every clipping function groups the gradients by
device first, however a script has imported it, and that grouping is patched. A scaler's overflow is
handled in one of four ways:

* Exact methods that send during backward sum the scaled gradients, so all scalers see it.
* With local steps, the rank leaves out its own update and the step counts. Under `continuous`,
  a fused optimizer does that on the GPU.
* Where some rank has no scaler, the rank gives a gradient of zero and the step counts.
* Otherwise the ranks tell each other before the exchange, and all skip the step.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch.optim import Optimizer

from thinwire._base.captures import is_capturing
from thinwire._base.torch_internals import UNSCALE, require
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._running import ended, running, running_loops
from thinwire.loop.core._states import State
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.record._stats import Stats, together


def exchange(optimizer: torch.optim.Optimizer | None = None) -> None:
    """Exchange the gradients now, and leave only the update to `optimizer.step()`. Blocks.

        loss.backward()
        tw.exchange()
        for p in model.parameters():
            p.grad.clamp_(-0.1, 0.1)
        optimizer.step()

    Each parameter's `grad` then holds the gradient that the method will apply, and you may read or
    change it. With a synchronous method it is equal on all ranks. torch's clipping functions need
    no such call; see `clipping` of `distribute`. To skip the step, leave out `optimizer.step()` on
    all ranks. A method that doesn't update the model in every step takes the gradient as it is at
    this call.

    Args:
        optimizer: selects one, where several optimizers are distributed.

    Raises:
        InputError: the optimizer is not distributed.
    """
    for loop in running_loops("exchange()", optimizer):
        loop.exchange()


def weigh(amount: float, optimizer: torch.optim.Optimizer | None = None) -> None:
    """Weight this rank's next gradient by its samples or tokens. Call it on all ranks. Blocks.

        tw.weigh(len(batch))
        optimizer.step()

    This rank's loss must be a mean over `amount` samples or tokens. The applied gradient is then
    the mean over the samples of all ranks, even if the ranks' batches differ in size. Without this
    call, every rank counts equally.

    Args:
        amount: the number of samples or tokens in this rank's step. It may be 0.
        optimizer: selects one, where several optimizers are distributed.

    Raises:
        InputError: no such optimizer, or a method that doesn't add gradients up.
    """
    for loop in running_loops("weigh()", optimizer):
        loop.weigh(amount)


def stats(optimizer: torch.optim.Optimizer | None = None) -> Stats:
    """Return this rank's steps, bytes and waiting time since `distribute`; also after `finish`.
    The bytes of a model's several optimizers are added up.

        print(tw.stats().sent, tw.stats().grad_norm)

    Args:
        optimizer: selects one, where several optimizers are distributed.

    Raises:
        InputError: the optimizer was never distributed.
    """
    if not running:
        found = [each.stats for each in ended if optimizer in (None, each.optimizer())]
        if found:
            return together(found)
    return together([loop.stats() for loop in running_loops("stats()", optimizer)])


# What a script does between the backward pass and the step.


def watch_gradients(loop: Loop) -> None:
    """Tell a loop when its gradients are clipped or unscaled, until it closes. In a world of one,
    only its unused layers are kept unused."""
    listener = Listener.GRADIENTS
    loop.stops += [
        observer.scaling.listen(listener, partial(_before_scaling, loop)),
        observer.clipping.listen(listener, partial(_grads_to_clip, loop)),
        observer.unscaling.listen(listener, partial(_unscale, loop)),
        observer.scaler_stepped.listen(listener, partial(_after_scaler_step, loop)),
        # A script may leave out `scaler.step` after an infinite norm.
        observer.scaler_updated.listen(listener, partial(_count_skipped_step, loop)),
    ]


def _grads_to_clip(loop: Loop, grads: list[torch.Tensor]) -> list[torch.Tensor]:
    """The gradients that a plain loop, or DDP, would clip in place of these. May exchange.

    An unused layer's gradient is None before the first `zero_grad` and zero after it. A zero
    changes the last bit of the total norm, because torch sums groups of four in another way than
    the rest. Left in, it would set a resumed run apart from an unbroken one.
    """
    flat = loop.flat
    if is_capturing():
        own = {id(param.grad) for param in flat.params}
        if own.isdisjoint(map(id, grads)) or loop.leaves_to_graph():
            return grads
    flat.keep_unused()
    before = [param.grad for param in flat.params]
    if loop.comm.size > 1:
        loop.before_clipping(grads)
    if loop.state is not State.EXCHANGED:
        absent = flat.untouched_grads()
    elif [*map(id, grads)] == [id(grad) for grad in before if grad is not None]:
        # The exchange may have brought gradients of layers that only other ranks have used.
        return [param.grad for param in flat.params if param.grad is not None]
    else:
        absent = [old for old, p in zip(before, flat.params, strict=True) if p.grad is None]
    left_out = set(map(id, absent))
    return [grad for grad in grads if id(grad) not in left_out]


def _before_scaling(loop: Loop, scaler: torch.GradScaler) -> None:
    if scaler.is_enabled() and loop.body.comm.size > 1:
        require(UNSCALE, "use a GradScaler on several ranks (bfloat16 needs none)")
        if loop.body.overlap is not None:
            loop.body.overlap.scaled = True
        # A probe of the optimizer would take a step that is left out for one of its habits.
        is_unread = loop.flat.is_loose and not loop.body.is_probed()
        loop.decisions.leave_overflows_to_optimizer(is_unread)


def _unscale(
    loop: Loop, plain: Any, scaler: torch.GradScaler, optimizer: Optimizer, *args: Any
) -> Any:
    if loop.optimizer is not optimizer:
        return plain(scaler, optimizer, *args)
    loop.body.flat.keep_unused()
    if loop.body.comm.size == 1:
        return plain(scaler, optimizer, *args)
    loop.choose()
    overlap = loop.body.overlap
    if overlap is not None and overlap.exact:
        loop.decisions.compare_scales(scaler.get_scale)
        loop.exchange()
    found = plain(scaler, optimizer, *args)
    if loop.decisions.optimizer_skips:
        if found:
            loop.decisions.note_unseen_overflow(found.values())
        return found
    # In main memory, so that the scaler's own look at them doesn't wait for the GPU again.
    found = {device: flag.cpu() for device, flag in found.items()}
    overflow = any(bool(each) for each in found.values())
    if overlap is not None and overlap.exact:
        overlap.overflowed = overflow
        loop.decisions.skipped += overflow
    elif loop.decisions.overflow(overflow, scaler.get_scale):
        for each in found.values():
            each.fill_(1.0)
    return found


def _after_scaler_step(loop: Loop, optimizer: Optimizer) -> None:
    if loop.optimizer is optimizer:
        _count_skipped_step(loop)


def _count_skipped_step(loop: Loop) -> None:
    if loop.decisions.own_overflow:
        # Accelerate holds back the scheduler unless it sees this call, and the rates would drift.
        loop.optimizer.step()
    elif loop.body.overlap is not None and loop.body.overlap.overflowed:
        loop.on_step(None)

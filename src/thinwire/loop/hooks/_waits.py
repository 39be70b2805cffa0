"""Counts the collectives of torch.distributed that a script makes between two rounds.

Local steps are meant to let every rank go at its own speed. A framework that gathers a metric in
each step makes them wait for each other all the same, so the run says once what that costs.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist

from thinwire._base import clock
from thinwire._base.advice import worded
from thinwire._base.observing import tell
from thinwire._base.torch_internals import tree_leaves
from thinwire.loop.base._optimizer import script_hooks
from thinwire.loop.core._catching_up import can_be_woken
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._states import State
from thinwire.loop.launch import current_launch
from thinwire.loop.observer._calls import Collective
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.shared._sharing import Sharing
from thinwire.methods import Method
from thinwire.units import format_time

_WATCHED = 20
"""Steps between rounds that are counted before anything is said."""

_RARE = 0.02
"""Waits in a smaller part of the steps aren't worth a word."""

REMEDIES = {
    "accelerate.data_loader": (
        'Set dispatch_batches=False, in a Trainer by accelerator_config={{"dispatch_batches": '
        "False}}"
    ),
    "_check_time_remaining": 'Give Lightning\'s Timer interval="epoch", in place of max_time',
    "check_trigger": "Call check_trigger() {seldom}",
    # Its function is among the callers in both passes, and its layer only in the forward pass.
    "torch.nn.modules._functions": "Use BatchNorm in place of SyncBatchNorm",
    "trainer.connectors.logger_connector.result": (
        "In training_step, log with sync_dist=False or with on_step=False"
    ),
    "torchmetrics.metric": "Give the metric dist_sync_on_step=False, and compute it once an epoch",
    "trl.trainer.grpo_trainer": "GRPO compares the rewards of all ranks, and no setting stops that",
}
"""By a function or the end of a module's name among the callers; the innermost counts. The
integrations add the private names of their frameworks. `_advice` fills the fields in."""

_PASSING_ON = ("torch.", "accelerate.", "thinwire.", "lightning.fabric.", "lightning_fabric.")
"""Packages that make a collective only because their caller asks for one."""

_EACH_EPOCH = "synchronize_rng_states"


def between_rounds(method: Method, steps: int) -> bool:
    """Whether a method lets each rank go on without the others after so many steps."""
    return not method.traits.lockstep and bool(steps % method.period)


class Waits:
    """Watches torch.distributed for one hook.

    Args:
        loops: the hook's loops, with two ranks or more.
        sharing: is told of collectives and barriers.
        close: ends the hook, with the error that ends the script or None.
        undo: takes what is to be undone at the hook's end.
        is_further: whether another model's hook watches the same collectives, and tells of them.

    Attributes:
        entered: collectives of all ranks so far, whenever they came.
        inside_optimizer: whether an optimizer exchanges its updates by them.
    """

    def __init__(
        self,
        loops: Sequence[Loop],
        sharing: Sharing,
        close: Callable[[BaseException | None], None],
        undo: contextlib.ExitStack,
        is_further: bool = False,
    ):
        self.entered, self.inside_optimizer = 0, False
        loop = loops[-1]
        self._loop, self._sharing, self._close = loop, sharing, close
        self._loops = loops
        self._values_in_hooks = 0  # in this step
        self._sites: Counter[tuple[str, str, str]] = Counter()
        self._seconds, self._steps, self._steps_with = 0.0, 0, 0
        self._began: float | None = None
        self._this_step: list[tuple[tuple[str, str, str], float]] = []
        self._reported = bool(loop.comm.rank) or is_further or current_launch().is_silent
        for each in loops:
            each.body.on_discarded = partial(_call_hooks, each.optimizer)
        loop.events.after_step.listen(Listener.WAITS, self._after_step)
        undo.callback(observer.collective.listen(Listener.WAITS, self._on_collective))
        undo.callback(observer.end.listen(Listener.WAITS, self._on_end))

    @property
    def _quiet(self) -> bool:
        """Whether nothing is counted: all has been said, or the script evaluates or saves."""
        return self._reported or self._sharing.showing

    def _on_end(self, make_call: Callable[[Collective], Any], call: Collective) -> Any:
        error = sys.exception()  # whether any but SystemExit is handled, the script's end tells
        is_world = all(group in (None, dist.group.WORLD) for group in call.arguments)
        is_ours = is_world and call.spans(self._loop.num_ranks)
        if is_ours and (error is None or isinstance(error, SystemExit)):
            self._close(error if error and error.code else None)
        return make_call(call)

    def _on_collective(self, make_call: Callable[[Collective], Any], call: Collective) -> Any:
        if not call.spans(self._loop.num_ranks):
            return make_call(call)
        self.entered += 1
        for loop in self._loops:
            if loop.state is State.IN_METHOD:
                self.inside_optimizer |= self._exchanges_updates(loop, call)
        self._sharing.before_collective(can_be_woken(call))
        counts = between_rounds(self._loop.method, self._loop.steps) and not self._quiet
        if site := counts and _site(call.name, sys._getframe(1)):
            # NCCL only queues its work. A script that asks for no result isn't made to wait.
            now = clock.now if call.kwargs.get("async_op") else self._after_device
            began = now()
            result = make_call(call)
            self._this_step.append((site, now() - began))
        else:
            result = make_call(call)
        if call.name.endswith("barrier") and result is None:
            self._sharing.after_barrier()
        return result

    def _exchanges_updates(self, loop: Loop, call: Collective) -> bool:
        """Judge a collective during an optimizer's step. A hook on that step belongs to the script,
        and may sum a router's counts. It must send about a model to count."""
        tensors = [x for x in tree_leaves(call.arguments) if isinstance(x, torch.Tensor)]
        self._values_in_hooks += sum(x.numel() for x in tensors)
        is_large = 2 * self._values_in_hooks >= len(loop.flat.params_P)
        return is_large or _is_inside_step(loop.optimizer)

    def _after_device(self) -> float:
        """Return the time at which the model's device has finished its queue."""
        self._loop.wait_for_device()
        return clock.now()

    def _after_step(self) -> None:
        """Count what came since the step before. What follows the last step costs nothing."""
        calls, self._this_step = self._this_step, []
        self._values_in_hooks = 0
        if self._reported or self._loop.method.traits.lockstep or self._loop.method.period == 1:
            return
        if self._began is None:
            self._began = clock.now()
            return
        self._steps += 1
        self._steps_with += bool(calls)
        self._sites.update(site for site, _ in calls)
        self._seconds += sum(seconds for _, seconds in calls)
        if self._steps >= _WATCHED:
            self.report_cost()

    def report_cost(self) -> None:
        """Say what was counted, once, unless the ranks have waited only now and then."""
        if self._reported or self._steps_with < max(2, _RARE * self._steps) or self._began is None:
            return
        self._reported = True
        (name, place, remedy), count = self._sites.most_common(1)[0]
        cost = ""
        if not self._loop.comm.simulated:
            share = self._seconds / (clock.now() - self._began)
            cost = f", which took {format_time(self._seconds)} or {100 * share:.0f} % of the time"
        most = "Most" if 2 * count > self._sites.total() else f"{count} of them"
        method = self._loop.method
        when = "" if method.in_background else " between rounds"
        tell(
            f"the ranks waited for each other{when} in {self._steps_with} of "
            f"{self._steps} steps: {self._sites.total()} collectives of torch.distributed{cost}. "
            f"{most} are {name} from {place}. {_advice(remedy, method)}"
        )


def _call_hooks(optimizer: torch.optim.Optimizer) -> None:
    """This rank leaves its update out, but the others may wait for it in a hook's collective."""
    for hook in script_hooks(optimizer):
        hook(optimizer, (optimizer,), {})


def _is_inside_step(optimizer: torch.optim.Optimizer) -> bool:
    """Whether the `step` of its class is among the callers. torch calls the hooks around that."""
    steps = (vars(kind)["step"] for kind in type(optimizer).__mro__ if "step" in vars(kind))
    codes = {getattr(inspect.unwrap(step), "__code__", None) for step in steps}
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code not in codes:
        frame = frame.f_back
    return frame is not None


def _advice(remedy: str, method: Method) -> str:
    if method.in_background:  # its `period` only bounds the ranks' lead
        return remedy.format(seldom="less often", interval="a larger number of steps")
    seldom = f"only every {method.period} steps, when a round has ended"
    return remedy.format(seldom=seldom, interval=f"a multiple of {method.period}")


def _site(name: str, frame: FrameType | None) -> tuple[str, str, str] | None:
    """A collective's name, the line that asked for it, and how to do without it. None for the one
    with which Accelerate begins each epoch."""
    place = remedy = ""
    while frame is not None and not (place and remedy):
        module, code = frame.f_globals.get("__name__", ""), frame.f_code
        if code.co_name == _EACH_EPOCH:
            return None
        if not place and not module.startswith(_PASSING_ON):
            place = f"{code.co_filename.rpartition('site-packages/')[2]}:{frame.f_lineno}"
        known = (r for key, r in REMEDIES.items() if key == code.co_name or module.endswith(key))
        remedy = remedy or next(known, "")
        frame = frame.f_back
    # Nothing here tells a sum for a log from one that normalizes the loss.
    otherwise = "Unless the training needs that call, " + worded(
        code="make it {seldom}",
        flags="look for an option that says how often it is made, and set that to {interval}",
    )
    # On a GPU that pass has a thread of its own, in which the script has no frame.
    return name, place or "the backward pass", remedy or otherwise

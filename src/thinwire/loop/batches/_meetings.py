"""Counts and times a rank's steps, and exchanges the ranks' reports at steps that all agree on.

    step   … 13 14 15 16 │ 17 18 …
             ├── timed ──┤  │
                         │  └ the others' reports are read, inside the step
                         └ this rank's report is posted

So a rank waits only for one that is that far behind, and only where a method's own exchange could
wait too. A wait between two steps would hang if rank 0 saved the ranks' mean there.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.optim import Optimizer

from thinwire.loop.base._control import Control
from thinwire.loop.base._reports import ReportExchange
from thinwire.loop.batches._models import trains
from thinwire.loop.batches._report import Report, Reporter
from thinwire.loop.batches._sizes import Timing
from thinwire.loop.core._division import Cause, Obstacle
from thinwire.loop.core._timing import StepTimer
from thinwire.loop.hooks._base import AbstractHook
from thinwire.loop.hooks._buckets import DDPHook
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.wire.base import Comm


class Meetings:
    """The meetings of one stage of a training. All ranks make one, and plan the same.

    Args:
        hook: trains the model. Its loops and its connections must last as long as this does.
        reporter: writes this rank's reports.
        on_meeting: called with all ranks' reports, and whether this rank's training is over. It
            must call `plan` or `leave`.
        on_end: called when a rank has left, or when the steps go by speed instead.

    Attributes:
        post_at: the step after which the reports are posted, counted from the stage's start.
        read_at: the step in which they are read.
        steps_before: the steps before this stage, or before a resume.
        timer: has the times of the steps before the report.
    """

    def __init__(
        self,
        hook: AbstractHook,
        reporter: Reporter,
        on_meeting: Callable[[list[Report], bool], None],
        on_end: Callable[[Obstacle], None],
    ):
        self.post_at = self.read_at = self._time_from = 0
        self.steps_before = 0
        comms = [loop.comm for loop in hook.loops] or [hook.comm]
        self.timer = StepTimer(comms, by_work=hook.comm.simulated, others=self._further_comms)
        self._hook = hook
        self._comm = hook.comm
        self._division = hook.division
        self._reporter = reporter
        self._on_meeting = on_meeting
        self._on_end = on_end
        self._loop = hook.loops[0] if hook.loops else None
        self._optimizer = self._loop and self._loop.optimizer  # on buckets, known from its step
        self._further: dict[AbstractHook, Optimizer | None] = {}  # likewise
        self._exchange = ReportExchange(Control(hook.comm), "shares", Report)
        self._device = next(hook.model.parameters()).device
        self._steps = 0  # on DDP's buckets
        self._has_stepped = False
        self._is_active = True
        self._undo = hook.undo.enter_context(contextlib.ExitStack())
        self._undo.callback(setattr, self, "_is_active", False)
        self._undo.callback(self.timer.loading.start())
        self._undo.callback(reporter.numbers.stop)
        if self._loop is not None:
            # `auto` plans in the same first steps, which can take longer than a step does.
            self._loop.timers.append(self.timer)
            self._loop.events.before_step.listen(Listener.UNEQUAL, self._before_step)
            self._loop.events.after_step.listen(Listener.UNEQUAL, self._after_step)
            self._loop.events.before_finish.listen(Listener.UNEQUAL, self._before_finish)
        elif isinstance(hook, DDPHook):
            hook.before_wait = self._finish_computing
            hook.undo.callback(observer.after_update.listen(Listener.UNEQUAL, self._on_any_step))

    def include(self, hook: AbstractHook) -> None:
        """A further model trains within these steps, and its waits are no work either."""
        self._further[hook] = None
        for loop in hook.loops:
            loop.timers.append(self.timer)
            loop.events.before_step.listen(Listener.UNEQUAL, self._finish_computing)
        if isinstance(hook, DDPHook):
            hook.before_wait = self._finish_computing

    def optimizers_of(self, hook: AbstractHook) -> list[Optimizer | None]:
        """Those of one of the models, as far as they are known."""
        if hook is self._hook:
            return [self._optimizer]
        return [loop.optimizer for loop in hook.loops] or [self._further.get(hook)]

    def _further_comms(self) -> list[Comm]:
        hooks = self._further
        return [comm for x in hooks for comm in [loop.comm for loop in x.loops] or [x.comm]]

    def plan(self, post_at: int, timed: int, delay: int = 1) -> None:
        """Set the next meeting.

        Args:
            post_at: see the attribute.
            timed: the steps before it that are timed. Only these wait for an accelerator.
            delay: the steps until the reports are read.
        """
        self.post_at = post_at
        self.read_at = post_at + delay
        self._time_from = post_at - timed

    def leave(self) -> None:
        """Come to no further meeting. The other ranks learn of that at their next."""
        if self._is_active:
            self._undo.close()
            self._exchange.leave()

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Within, the script waits for the other ranks in a collective of its own."""
        if not self._is_active:
            yield
            return
        self._post_if_due()  # another rank may be waiting for the report, and never come here
        self._finish_computing()
        with self._comm.phase("wait"):
            yield
            if self._is_timed:  # NCCL only queues its work
                self._wait_for_device()

    # The steps.

    @property
    def count(self) -> int:
        """The steps of this stage, as all ranks count them."""
        loop = self._loop
        if loop is None or not self._has_stepped:
            return self._steps
        # Where each rank's GradScaler decides by itself, a skipped step is none of the loop's.
        skipped = 0 if loop.method.steps_together else loop.decisions.skipped
        return loop.steps + skipped - self.steps_before

    @property
    def _is_timed(self) -> bool:
        return (
            self._is_active and not self._exchange.is_posted and self._time_from <= self.count + 1
        )

    def _before_step(self) -> None:
        loop = self._loop
        if loop is None or not self._is_active:
            return
        if not self._has_stepped:  # a checkpoint has been loaded by now
            self._has_stepped = True
            self.steps_before = loop.steps
        if self._division.has_gone_by_speed or loop.method.paced:
            self._on_end(Obstacle("the steps go by speed instead", Cause.NO_GAIN))
            return
        self._finish_computing()
        self._post_if_due()
        if self._exchange.is_posted and self.count + 1 >= self.read_at:
            self._meet(is_over=False)

    def _after_step(self) -> None:
        is_usual = self._reporter.end_step(self._division.sizes)
        if not self._is_active:
            return
        self._reporter.memory.end_step(self._device)
        if not self._exchange.is_posted and self._time_from <= self.count:
            self._wait_for_device()
            if not is_usual:
                self.timer.pause()
            self.timer.end()
        self._post_if_due()

    def _on_any_step(self, optimizer: Optimizer, *_: Any) -> None:
        """On DDP's buckets all ranks are in lockstep, and nothing is under way after a step."""
        for hook, known in self._further.items():
            if optimizer is known or (known is None and self._trains_only(optimizer, hook)):
                self._further[hook] = optimizer
                return
        if self._reporter.is_inside_step:
            self._optimizer = optimizer
            self._steps += 1
            self._after_step()
            if self._is_active and self._exchange.is_posted and self.count >= self.read_at:
                self._meet(is_over=False)

    def _trains_only(self, optimizer: Optimizer, further: AbstractHook) -> bool:
        return trains(optimizer, further) and not trains(optimizer, self._hook)

    def _before_finish(self) -> None:
        self._reporter.end_training()
        if self._is_active and self._exchange.is_posted:
            self._meet(is_over=True)  # empty steps that follow need the weights of the others
        self.leave()

    def _finish_computing(self) -> None:
        """In a timed step, wait for the accelerator. Its work would else pass for a wait."""
        if self._is_timed:
            with self._comm.phase("compute"):
                self._wait_for_device()

    def _wait_for_device(self) -> None:
        if self._device.type != "cpu":
            torch.zeros(1, device=self._device).cpu()

    # The reports.

    def _post_if_due(self) -> None:
        if self._is_active and not self._exchange.is_posted and self.count >= self.post_at:
            with self.aside():
                models = [hook.model for hook in (self._hook, *self._further)]
                report = self._reporter.report(models, self._timing(), self._rates())
                self._exchange.post(report)
            self.timer.pause()

    def _timing(self) -> Timing | None:
        if len(self.timer.seconds) < 2:
            return None
        return Timing(max(self.timer.least(), 1e-9), max(self.timer.median(), 1e-9))

    def _rates(self) -> list[float] | None:
        # A script may leave out its scheduler's step where its GradScaler has skipped.
        if self._optimizer is None or (self._loop and self._loop.decisions.count_skipped()):
            return None
        return [float(group.get("lr") or 0.0) for group in self._optimizer.param_groups]

    def _meet(self, is_over: bool) -> None:
        with self.aside(), self._comm.phase("wait"):
            reports = self._exchange.read()
        if reports:
            self._on_meeting(reports, is_over)
        else:
            self._on_end(Obstacle("a rank has left the training", Cause.DOUBT))

    def aside(self) -> contextlib.AbstractContextManager[None]:
        """Within, thinwire does work that is no part of the step."""
        return self.timer.leaving_out() if self._loop is None else self._loop.aside()

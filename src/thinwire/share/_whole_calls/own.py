"""The first host's own backward pass, which runs only while the script waits for a joiner.

It has a thread so that it can pause, and the script's thread stands still while it runs. Autograd's
threads for cards take no part, since each card has only one, which a pause would hold.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.autograd.graph import get_gradient_edge

from thinwire.share import _time
from thinwire.share._calls.task import GradOutputs, backward
from thinwire.share._errors import log_error
from thinwire.share._script.bulk import are_none, gradients_of, set_gradients
from thinwire.share._script.devices import Moment, Stopwatch
from thinwire.share._script.gradients import gradients_aside, without_hooks
from thinwire.share._script.marks import differences
from thinwire.share._script.state import State
from thinwire.share._transport.stream import accumulate
from thinwire.share._whole_calls.handed import HandedCall, WeightValues, computing_with, trained_as

_PAUSES = 128
"""The places at which a pass may pause. A card has at most two stretches between them queued."""

_SHORTEST = 0.001
"""The seconds of launching below which a stretch would not keep a card busy."""

Until = Callable[[], object]


class Thread:
    """One for all passes of a model, since cuDNN remembers its choices by thread."""

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        threading.Thread(target=_serve, args=(self._jobs,), name="backward", daemon=True).start()
        weakref.finalize(self, self._jobs.put, None).atexit = False

    def start(self, job: Callable[[], None]) -> None:
        """Run a job."""
        self._jobs.put(job)


def _serve(jobs: queue.SimpleQueue[Callable[[], None] | None]) -> None:
    while job := jobs.get():
        job()
        del job


class OwnBackward:
    """A `OwedGradient`. Each stretch of it sees the model as `backward()` has seen it.

    Args:
        outputs: The call's real ones, with their graph.
        weights: Those of the forward pass, which had these `versions`.
        watch: Gets the time of each stretch.
    """

    def __init__(
        self,
        call: HandedCall,
        outputs: list[torch.Tensor],
        grad_outputs: GradOutputs,
        weights: WeightValues,
        versions: Sequence[int],
        thread: Thread,
        watch: Stopwatch,
    ):
        self.params = call.state.params
        self.has_begun = False
        self.is_done = False
        self._call = call
        self._outputs = outputs
        self._grad_outputs = {index: x.clone() for index, x in grad_outputs.items()}
        self._weights = weights
        self._versions = versions
        self._thread = thread
        self._watch = watch
        self._state = call.state.again()
        self._gradients: list[torch.Tensor | None] = [None] * len(self.params)
        with torch.inference_mode(False):  # now, while a GPU still computes the forward pass
            spread = [param for param in _spread(self.params) if param.requires_grad]
            self._pauses = [get_gradient_edge(param).node for param in spread]
        self._has_failed = False
        self._until: Until | None = None
        self._go = threading.Semaphore(0)
        self._back = threading.Semaphore(0)
        self._ident = 0
        self._queued: Moment | None = None
        self._resumed = 0.0

    @property
    def is_queued(self) -> bool:
        """Whether a card is still at work on the last stretch."""
        return self._queued is not None and not self._queued.is_reached

    def advance(self, until: Until | None, now: State | None = None) -> None:
        """Compute until that is true, or to the end. `now` saves reading the model's state."""
        if self.is_done or (until and until()):
            return
        now = now or self._state.again()
        # Comparing two states waits for the card, and the joiner's answer may come before that.
        if until and _comes_first(until, Moment(self._state.device, 0.0)):
            return
        with self._as_handed_over(now), self._watch.running():
            self._until = until
            if self.has_begun:
                self._go.release()
            else:
                self.has_begun = True
                default = torch.get_default_device()
                self._thread.start(lambda: self._compute(default))
            try:
                self._back.acquire()
            except BaseException:  # Ctrl-C, whose handler may save the real weights
                self._until = lambda: True
                self._back.acquire()
                raise
        if self.is_done:
            self._outputs = []
            self._pauses = []
            self._watch.stop()

    def pay(self) -> None:
        """End the pass, and add its gradient to `.grad`. Blocks."""
        self.advance(None)
        if self._has_failed:  # as when the script has since written to a buffer that it needs
            return self._call.accumulate_here(self._grad_outputs)
        add_gradients(self.params, self._gradients)
        self._gradients = []  # or a thread that is slow to let go would seem to keep a `.grad`

    @contextlib.contextmanager
    def _as_handed_over(self, now: State) -> Iterator[None]:
        changed = differences(self._state.marks, now.marks)
        origin = self._call.origin
        assert origin is not None
        with (
            origin.detecting_anomalies(),
            torch.inference_mode(False),
            trained_as(self._call.state),
            without_hooks(self.params),  # a pass is put off only while they have none
            computing_with(self.params, self._weights, self._versions),
            gradients_aside(self.params),
        ):
            if self.has_begun:
                set_gradients(self.params, self._gradients)
            for path in self._state.restore(changed):
                if path[0] in self._state.modules:
                    origin.note_overwritten(path)
            try:
                yield
            finally:
                now.restore(changed)
                self._gradients = gradients_of(self.params)

    def _compute(self, default: torch.device) -> None:
        self._ident = threading.get_ident()
        device = self._state.device
        try:
            with contextlib.ExitStack() as stack:
                if default.type != "cpu":
                    stack.enter_context(default)
                if device.type not in ("cpu", "mps"):
                    torch.get_device_module(device).set_device(device)
                for node in self._pauses:
                    stack.enter_context(node.register_prehook(self._pause))
                stack.enter_context(torch.autograd.set_multithreading_enabled(False))
                backward(self._outputs, self._grad_outputs)
        except (
            BaseException
        ) as error:  # the repetition raises it in the script's thread, if it must
            log_error("a postponed backward pass", error)
            self._has_failed = True
        self.is_done = True
        self._back.release()

    def _pause(self, _: Any) -> None:
        if threading.get_ident() != self._ident or (until := self._until) is None:
            return
        if self._queued and self._queued.is_on_card and _time.now() < self._resumed + _SHORTEST:
            return
        # Whatever the script queues next would wait for all that this pass has queued.
        earlier = self._queued
        self._queued = Moment(self._state.device, 0.0)
        if (earlier and _comes_first(until, earlier)) or until():
            self._back.release()
            self._go.acquire()
        self._resumed = _time.now()


def _comes_first(until: Until, moment: Moment) -> bool:
    """Whether that becomes true before the card has reached a moment. Blocks."""
    while not moment.is_reached:
        if until():
            return True
        time.sleep(0.0005)
    return False


def add_gradients(params: Sequence[torch.Tensor], gradients: Sequence[torch.Tensor | None]) -> None:
    """Add to `.grad`. A gradient that finds none there becomes it, without a copy."""
    present = gradients_of(params)
    if are_none(present):
        # torch refuses a gradient of another type or device, as after the script's `model.to`.
        with contextlib.suppress(RuntimeError, TypeError):
            return set_gradients(params, gradients)
    others = []
    for index, (param, gradient) in enumerate(zip(params, gradients, strict=True)):
        if gradient is not None and present[index] is None:
            param.grad = gradient.to(param)
        elif gradient is not None:
            others.append((index, gradient if gradient.is_cpu else gradient.to(param)))
    accumulate(params, iter(others))


def _spread(params: Sequence[torch.Tensor]) -> Sequence[torch.Tensor]:
    """An odd step reaches both weights and biases, and both halves of an adapter."""
    return params[:: len(params) // _PAUSES | 1]

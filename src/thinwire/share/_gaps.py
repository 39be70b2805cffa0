"""The time that a script spends outside its training passes, where no joiner can help."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch

from thinwire._base.patching import Patch, patch
from thinwire.share import _time
from thinwire.share._dealing.clock import Clock
from thinwire.share._record import Unshared
from thinwire.share._script.devices import Moment

_SHORTEST_PAUSE = 0.25
_PAUSE_IN_STEPS = 3
"""A gap is a pause if it takes so many seconds, and as long as so many of the run's mean steps."""


class Gaps:
    """Times the *gaps*, each from the end of a backward pass to the next training call.

    The router calls `open` and `close`, and `watching` does so for a Trainer. Most gaps hold the
    optimizer's step and the loading of a batch. A *pause* is a far longer gap, as for an evaluation
    or a checkpoint. Nothing here waits for a GPU.

    Attributes:
        first_call: When the training has begun.
        pauses: The seconds of all pauses so far.
        on_pause: Called after each pause.
    """

    def __init__(self, clock: Clock):
        self.first_call: float | None = None
        self.pauses = 0.0
        self.on_pause: Callable[[], None] = lambda: None
        self._clock = clock
        self._between_steps = 0.0
        self._evaluations = 0.0
        self._opened: float | None = None
        self._device: torch.device | None = None
        self._on_gpu: Moment | None = None
        self._queued: deque[tuple[Moment, Moment, bool]] = deque()

    def open(self, device: torch.device | None) -> None:
        """A pass on this device has ended. Without a device, the gap counts only as a pause."""
        self._opened = _time.now()
        self._device = device
        self._on_gpu = Moment(device, 0.0) if device and device.type != "cpu" else None

    def close(self) -> None:
        """A training call or a backward pass begins."""
        opened = self._opened
        if opened is None:
            if self.first_call is None:
                self.first_call = _time.now()
            return
        self._opened = None
        now = _time.now()
        seconds = now - opened
        is_pause = seconds > _SHORTEST_PAUSE and seconds > _PAUSE_IN_STEPS * self._mean_step(now)
        if is_pause:
            self.pauses += seconds
        if self._on_gpu and self._device:
            # The host's time includes its wait for the passes before, as in `loss.item()`.
            self._queued.append((self._on_gpu, Moment(self._device, 0.0), is_pause))
            self._time_reached_gaps()
        elif self._device and not is_pause:
            self._between_steps += seconds
        if is_pause:
            self.on_pause()

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Around shared work that lies inside a gap."""
        if self._opened is None:
            yield
            return
        self.close()
        try:
            yield
        finally:
            self.open(self._device)

    def watching(self, trainer: Any) -> Patch:
        """Time the gaps between a Trainer's micro-batches, until the patch is undone."""

        def step(plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            self.close()
            loss = plain(*args, **kwargs)
            self.open(trainer.args.device)
            return loss

        return patch("transformers.Trainer.training_step", step, on=trainer)

    def watching_evaluations(self, trainer_class: type) -> Patch:
        """Keep Trainers' evaluations out of `pauses`, since joiners may share them."""

        def evaluate(plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            began = _time.now()
            with self.suspended():
                result = plain(*args, **kwargs)
            if self.first_call is not None:
                self._evaluations += _time.now() - began
            return result

        return patch("transformers.Trainer.evaluation_loop", evaluate, on=trainer_class)

    def finish(self, script_began: float, shared_evaluations: float) -> Unshared:
        """At the script's end. What has followed the last pass counts as a pause.

        Args:
            script_began: The time of the script's first line.
            shared_evaluations: The seconds of those evaluations in which joiners had a part.
        """
        if self._opened is not None:
            self.pauses += _time.now() - self._opened
            self._opened = None
        self._time_reached_gaps()
        before = 0.0 if self.first_call is None else max(0.0, self.first_call - script_began)
        pauses = self.pauses + max(0.0, self._evaluations - shared_evaluations)
        return Unshared(before=before, pauses=pauses, between_steps=self._between_steps)

    def _mean_step(self, now: float) -> float:
        return (now - (self.first_call or 0.0)) / max(1, self._clock.passes)

    def _time_reached_gaps(self) -> None:
        while self._queued and self._queued[0][1].is_reached:
            start, end, is_pause = self._queued.popleft()
            on_host, on_gpu = end.since(start)
            if not is_pause:
                self._between_steps += on_gpu
            elif on_gpu:  # which is 0 if the device has no events
                self.pauses = max(0.0, self.pauses + on_gpu - on_host)

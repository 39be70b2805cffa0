"""Leaves a script alone while nobody can help it.

Even a router that sleeps costs each step some tenths of a millisecond, since it looks for joiners
and counts the loop's windows. In a *nap* it only notes each step's loss and time.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Sized
from typing import Any

import torch
from torch import nn

from thinwire.share import _time
from thinwire.share._gaps import Gaps
from thinwire.share._pool.pool import Pool

_SHORT_PASS = 0.05
"""Seconds. Beside a longer pass, a sleeping router costs less than a hundredth."""

_LONGEST = 4.0
"""The seconds of a nap while joiners are connected. The look after it costs 10 to 20 ms."""

_FIRST = 100
"""The passes before the first such nap. A nap takes half as many as have come before."""

_BEFORE_RETRY = 8
"""The passes between a nap and the end of the scheduler's rest, which begins by watching some."""

_SETTLING = 2
_LOOK = 4
"""After a nap, so many passes are only counted, and then so many are watched. Until the loop has
two in a row again, it would take the missed ones for another model's."""

_STATUS_EVERY = 0.5
"""Once in so many seconds, the pool may tell the joiners how far the training is."""

_STEPS_BETWEEN = 4
"""The optimizer's steps between two naps, which show whether the loop's windows have grown."""


class Nap:
    """Decides when the router naps, and takes the script's calls and passes while it does.

    Without joiners, a nap lasts until one comes. Beside joiners that rest, it lasts a few seconds
    at most, and ends before their next try. Such a nap begins and ends at an optimizer's step, so
    that the ways count only whole windows.

    Args:
        arrivals: The connections that the pool has yet to take in.

    Attributes:
        is_on: Whether the router naps.
        needs_steps: Whether the router must hear of optimizers' steps. Most of a nap doesn't.
        models: The ids of the models that the router knows. A new one's call ends a nap.
        scaled: The GradScaler and the loss that it has last scaled, until the backward pass.
    """

    def __init__(self, pool: Pool, gaps: Gaps, arrivals: Sized):
        self.is_on = False
        self.needs_steps = True
        self.models: Container[int] = ()
        self.scaled: tuple[Any, torch.Tensor] | None = None
        self._pool = pool
        self._clock = pool.clock
        self._gaps = gaps
        self._arrivals = arrivals
        self._num_joiners = self._num_outdated = 0
        self._last_pass = math.inf
        self._until = math.inf
        self._status_at = math.inf
        self._rest_ends = 0.0
        self._woke_at = -math.inf
        self._stepped_at = 0
        self._step_time = 0.0
        self._steps_awake = 0
        self._window = 1

    # While the router is awake or sleeps.

    def begin_without_joiners(self) -> None:
        """Nap until a joiner comes."""
        self._begin(math.inf, math.inf)

    def allow(self, rest_ends: float) -> None:
        """After each pass: until the pass of this number, no joiner will get work."""
        self._rest_ends = rest_ends

    @property
    def is_settling(self) -> bool:
        """Whether the loop has yet to be counted again, before the ways may be asked anything."""
        return self._clock.passes < self._woke_at + _SETTLING

    @property
    def needs_look(self) -> bool:
        """Whether the next pass is to be watched, since a new workload may have begun in a nap."""
        return self._clock.passes < self._woke_at + _SETTLING + _LOOK

    def note_step(self) -> None:
        """After an optimizer's step."""
        if not self._pool.peers:
            return
        passes = self._clock.passes
        window = passes - self._stepped_at
        if not window:
            return
        now = _time.now()
        seconds = (now - self._step_time) / window
        self._stepped_at = passes
        self._step_time = now
        if self.is_on:
            self.end()
            self._woke_at = passes
            return
        self._steps_awake += 1
        last_pass = min(self._rest_ends - _BEFORE_RETRY, 1.5 * passes)
        is_worth_it = seconds < _SHORT_PASS and last_pass > passes + window + _BEFORE_RETRY
        if is_worth_it and passes >= _FIRST and self._steps_awake >= _STEPS_BETWEEN:
            self._window = window
            self._begin(last_pass, now + _LONGEST)

    def end(self) -> None:
        """Hand the script back to the router."""
        if self.is_on:
            self._steps_awake = 0
        self.is_on = False
        self.needs_steps = True
        self._rest_ends = 0.0

    # In a nap.

    def takes_call(self, module: nn.Module) -> bool:
        """Whether an outermost call is to be a plain one. The router must see an evaluation."""
        if not (id(module) in self.models and module.training and torch.is_grad_enabled()):
            return False
        self._gaps.close()
        return True

    def takes_pass(self) -> bool:
        """Whether the nap goes on, so that `run_pass` is to make the next backward pass."""
        has_news = self._arrivals or len(self._pool.peers) != self._num_joiners
        has_news = has_news or self._pool.scheduler.num_outdated != self._num_outdated
        if has_news or (self.needs_steps and self._is_overdue()):
            self.end()
        return self.is_on

    def run_pass(self, loss: torch.Tensor, run: Callable[[], Any]) -> Any:
        """Run a backward pass from one tensor, count it, and return its result."""
        self._gaps.close()
        if self.scaled is not None:
            loss = self.scaled[1]
            self.scaled = None
        # Unlike `item`, `tolist` needs no dispatcher, whose code a pass drives out of the cache.
        value: Any = loss.tolist() if loss.is_cpu and not loss.ndim else None
        if type(value) is not float:
            value = copy_of(loss)
        result = run()
        now = _time.now()
        if now >= self._status_at:
            self._status_at = now + _STATUS_EVERY
            self._pool.end_pass({}, value, None)
        else:
            self._pool.scheduler.end_step()
            self._pool.journal.add_alone(value)
        self.needs_steps = now >= self._until or self._clock.passes + self._window > self._last_pass
        self._gaps.open(None)
        return result

    def _is_overdue(self) -> bool:
        """A script may have stopped stepping its optimizer."""
        return self._clock.passes > self._last_pass or _time.now() > self._until + _LONGEST

    def _begin(self, last_pass: float, until: float) -> None:
        self.is_on = True
        self.needs_steps = False
        self._status_at = 0.0 if self._pool.peers else math.inf
        self._last_pass = last_pass
        self._until = until
        self._num_joiners = len(self._pool.peers)
        self._num_outdated = self._pool.scheduler.num_outdated


def copy_of(loss: torch.Tensor | None) -> torch.Tensor | None:
    """A loss for the report, if it is a single number. This doesn't wait for a GPU."""
    if loss is None or loss.numel() != 1 or not loss.is_floating_point():
        return None
    return loss.detach().reshape(()).to(torch.float32, copy=True)

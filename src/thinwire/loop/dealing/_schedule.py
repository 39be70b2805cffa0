"""Has a script's schedulers follow the progress of all ranks, and not this rank's own steps."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from thinwire.loop.base._settings import same_setting, settings_of
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._schedulers import route_steps
from thinwire.loop.dealing._old_checkpoints import step_restored
from thinwire.loop.pacing import schedulers_of

_Calls = list[list[Callable[[], None]]]
"""The script's calls of each scheduler in one step."""

_note = step_restored
"""Checkpoints of 0.9.0 refer to this name."""


class Schedule:
    """Holds the script's calls of its schedulers back, and repeats them once for each global step.

    Attributes:
        is_by_own_count: whether the script has changed a rate in any other way, inside an epoch.
    """

    def __init__(self, loops: list[Loop]):
        self.is_by_own_count = False
        self._loops = loops
        self._schedulers = [scheduler for scheduler, _ in schedulers_of(loops)]
        self._usual: _Calls | None = None
        self._last: _Calls = []
        self._steps = 0

    def rates(self) -> list[Any]:
        """The learning rates of all parameter groups."""
        return [group.get("lr") for loop in self._loops for group in settings_of(loop.optimizer)]

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Within, the script takes a batch as under DDP. Only its schedulers may change a rate."""
        rates = self.rates()

        def step(plain: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
            nonlocal rates
            self.is_by_own_count |= not same_setting(rates, self.rates())
            plain(*args, **kwargs)
            rates = self.rates()

        with contextlib.ExitStack() as undo:
            for scheduler in self._schedulers:
                undo.callback(route_steps(scheduler, step))
            yield
        self.is_by_own_count |= not same_setting(rates, self.rates())

    @contextlib.contextmanager
    def holding(self, count_updates: Callable[[], int]) -> Iterator[None]:
        """Within, the script takes one step. If it skips the update, it may skip the calls too."""
        calls: _Calls = [[] for _ in self._schedulers]
        rates, updates = self.rates(), count_updates()
        with contextlib.ExitStack() as undo:
            for scheduler, own in zip(self._schedulers, calls, strict=True):
                undo.callback(route_steps(scheduler, partial(_hold, own)))
            yield
        self.is_by_own_count |= not same_setting(rates, self.rates())
        if count_updates() > updates or any(calls):
            self._last = calls
            self._usual = self._usual or calls

    def advance_to(self, steps: int) -> None:
        """Set the rates that follow so many of the dealt steps, once one has shown the calls."""
        if self._usual is not None and steps > self._steps:
            self.is_by_own_count |= [*map(len, self._last)] != [*map(len, self._usual)]
            _repeat(self._last, steps - self._steps)
            self._steps, self._usual = steps, self._last

    def end(self, steps: int) -> None:
        """The same after the last one, in which a script may also step a scheduler of epochs."""
        _repeat(self._usual or [], steps - self._steps - 1)
        _repeat(self._last, 1)
        self._usual, self._last, self._steps = None, [], 0


def _repeat(calls: _Calls, times: int) -> None:
    for own in calls * times:
        for call in own:
            call()


def _hold(calls: list[Any], step: Any, /, *args: Any, **kwargs: Any) -> None:
    calls.append(partial(step, *args, **kwargs))

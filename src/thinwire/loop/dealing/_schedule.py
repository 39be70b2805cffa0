"""Has a script's schedulers follow the progress of all ranks, and not this rank's own steps."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any

from thinwire._base.patching import substitute
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._settings import settings_of
from thinwire.loop.pacing import schedulers_of


class Schedule:
    """Watches the schedulers from now on, until `learn` is called."""

    def __init__(self, loops: list[Loop]):
        self._loops = loops
        self._first_rates = self.rates()
        self._began = [(scheduler, scheduler.last_epoch) for scheduler, _ in schedulers_of(loops)]
        self._calls_a_step: list[tuple[Any, int]] = []

    def rates(self) -> list[Any]:
        """The learning rates of all parameter groups."""
        return [group.get("lr") for loop in self._loops for group in settings_of(loop.optimizer)]

    def learn(self, steps: int) -> bool:
        """After so many steps: whether the schedulers explain how the rates have changed."""
        moves = [(scheduler, scheduler.last_epoch - began) for scheduler, began in self._began]
        self._calls_a_step = [(scheduler, max(1, int(move // steps))) for scheduler, move in moves]
        return any(move >= 1 for _, move in moves) or self.rates() == self._first_rates

    @contextlib.contextmanager
    def counting(self, stride: int) -> Iterator[None]:
        """Within, the script takes a step that counts for `stride` steps of the schedule."""
        calls: list[list[Any]] = [[] for _ in self._calls_a_step]
        with contextlib.ExitStack() as undo:
            for (scheduler, _), own in zip(self._calls_a_step, calls, strict=True):
                note = partial(_note, own, scheduler.step)
                undo.callback(
                    substitute("torch.optim.lr_scheduler.LRScheduler.step", note, on=scheduler)
                )
            yield
        for (_, usual), own in zip(self._calls_a_step, calls, strict=True):
            # A fast rank passes what the script takes for an epoch's last batch, and steps twice.
            for call in own[:usual] * stride:
                call()


def _note(calls: list[Any], step: Any, *args: Any, **kwargs: Any) -> None:
    calls.append(partial(step, *args, **kwargs))

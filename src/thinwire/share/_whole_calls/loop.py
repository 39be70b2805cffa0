"""What the script does around one model's calls, which decides whether their gradients may wait."""

from __future__ import annotations

import itertools
import math
import statistics
import weakref
from collections import deque
from collections.abc import Sequence

import torch

from thinwire._base.torch_internals import version
from thinwire.share._calls.graph import DOUBLE, INNER
from thinwire.share._errors import UndividableError
from thinwire.share._script.bulk import are_same

_LONGEST_FIRST_WINDOW = 64
"""Passes without a read after which the script is taken never to read a `.grad`."""

_LONGEST_PERIOD = 16
"""The windows of the longest epoch whose short last one is foreseen. A rarer one costs little."""

_MAX_SKIPPED = 4
"""Steps in a row that a GradScaler or the script may skip."""


class Loop:
    """Counts one model's windows and optimizer steps, and remembers what rules whole calls out.

    A *window* is the backward passes between two uses of a `.grad`. In a loop that accumulates,
    those are the micro-batches of one optimizer step. The way calls `note_obstacle` and `note_pass`
    after each backward pass, `end_window` at a use of `.grad`, and `note_step` after a step.

    Attributes:
        ids: Those of the trained parameters.
        position: The passes of the present window so far.
        length: The passes of a usual window. 0 until one has ended.
        expected: The passes that the present window is expected to have.
        obstacle: What a recent pass has done that a waiting gradient doesn't allow.
        optimizers: Those that hold some of the parameters.
    """

    def __init__(self, params: Sequence[torch.Tensor]):
        self.params = list(params)
        self.ids = set(map(id, params))
        self.position = 0
        self.length = 0
        self.expected = 0
        self.obstacle: UndividableError | None = None
        self.optimizers: weakref.WeakSet[torch.optim.Optimizer] = weakref.WeakSet()
        self._windows: deque[int] = deque(maxlen=2 * _LONGEST_PERIOD)
        self._steps: deque[int] = deque(maxlen=3)
        self._since_step = 0
        self._versions = 0
        self._num_plain = 0
        self._num_needed = 1.0
        self._last_pass = -1
        self._has_company = False
        self._has_updated = False

    @property
    def accumulates(self) -> bool:
        """Whether gradients of several calls add up, as far as is known."""
        if not self._windows:
            return 0 < self.position < _LONGEST_FIRST_WINDOW
        return self.length > 1

    @property
    def _has_single_passes(self) -> bool:
        return set(list(self._windows)[-3:]) == {1}

    @property
    def has_seen_step(self) -> bool:
        """Whether an optimizer of torch's kind has made a step from the model's gradient."""
        return bool(self._steps)

    @property
    def is_known(self) -> bool:
        """Whether the loop has shown how its gradients make steps, as far as it ever will."""
        return bool(self._windows) and (
            self.has_seen_step or self._has_updated or self._since_step >= _LONGEST_FIRST_WINDOW
        )

    @property
    def passes_per_step(self) -> int:
        """The fewest backward passes that a recent step has had. 0 until one has been seen."""
        return min(self._steps, default=0)

    @property
    def steps_each_pass(self) -> bool:
        """Whether each gradient makes one step, so that it can make the next one instead.

        Sharpness-aware training reads two gradients for a step, and a GAN has another model's pass.
        """
        if self._has_company or not self._has_single_passes:
            return False
        if not self._steps:  # as with an optimizer that isn't torch's
            return True
        return min(self._steps) == 1 and self._since_step <= _MAX_SKIPPED

    def follow(self, params: Sequence[torch.Tensor]) -> None:
        """Take these for the trained parameters."""
        if are_same(params, self.params):
            return
        self.params = list(params)
        self.ids = set(map(id, params))

    def note_pass(self, number: int) -> None:
        """After a backward pass, which is the run's pass of this number."""
        self.position += 1
        self._since_step += 1
        versions = sum(map(version, self.params))
        self._has_updated |= self._last_pass >= 0 and versions != self._versions
        self._versions = versions
        self._has_company = 0 <= self._last_pass < number - 1
        self._last_pass = number

    def note_obstacle(self, obstacle: UndividableError | None) -> None:
        """Note what a pass has done that a waiting gradient doesn't allow, if anything."""
        if obstacle:
            self.hinder(obstacle)
        elif self.obstacle:
            self._num_plain += 1
            if self._num_plain >= self._num_needed:
                self.obstacle = None

    def hinder(self, obstacle: UndividableError, for_good: bool = False) -> None:
        """Each time that an obstacle comes back, it is remembered for longer."""
        if for_good:
            self._num_needed = math.inf
        elif self.obstacle is None:
            self._num_needed *= 4
        self._num_plain = 0
        # The pass after a double backward enters the call from inside, and no returned value helps.
        if not (str(self.obstacle) == DOUBLE and str(obstacle) == INNER):
            self.obstacle = obstacle

    def end_window(self) -> bool:
        """At a read. Returns whether the weights have changed since the last pass."""
        self._windows.append(self.position)
        windows = list(self._windows)
        self.length = usual_length(windows)
        self.expected = next_in_period(windows) or self.length
        self.position = 0
        return self._versions != sum(map(version, self.params))

    def holds(self, optimizer: torch.optim.Optimizer) -> bool:
        """Whether an optimizer has one of the parameters. It is then remembered."""
        groups = getattr(optimizer, "param_groups", ())
        if optimizer in self.optimizers or any(
            id(param) in self.ids for group in groups for param in group["params"]
        ):
            self.optimizers.add(optimizer)
            return True
        return False

    def note_step(self) -> None:
        """One of `optimizers` has stepped."""
        if self._since_step:
            self._steps.append(self._since_step)
        self._since_step = 0


def usual_length(windows: Sequence[int]) -> int:
    """The length of the windows in which most of the recent passes lie. Growth counts at once.

    >>> usual_length([4, 1, 4, 1, 1]), usual_length([1, 1, 1, 1, 2]), usual_length([1, 1, 1, 2, 2])
    (4, 1, 2)
    """
    recent = sorted(windows[-8:])
    passed = itertools.accumulate(recent)
    of_passes = next(x for x, count in zip(recent, passed, strict=True) if 2 * count > sum(recent))
    return max(of_passes, statistics.median_high(windows[-3:]))


def next_in_period(windows: Sequence[int]) -> int | None:
    """The next window's length, if the last ones repeat themselves, as with short epochs.

    >>> next_in_period([7, 4, 1, 4, 1, 4]), next_in_period([4, 4, 2, 4, 4, 2, 4, 4])
    (1, 2)
    >>> next_in_period([4, 4, 3, 4]) is None
    True
    """
    # The longest period first, since an epoch's full windows repeat themselves too.
    for period in range(len(windows) // 2, 0, -1):
        if windows[-period:] == windows[-2 * period : -period]:
            return windows[-period]
    return None

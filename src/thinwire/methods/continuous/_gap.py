"""What the ranks' drift costs under `continuous`, measured without a further pass.

A merge moves rank r by c_r towards the mean, and the shares s_r make Σ s_r·c_r zero. The rank has
just taken a gradient g_r at the weights that this merge corrects, on samples that c_r hasn't seen.
In Σ s_r·g_r·c_r the common slope cancels, and the curvature along the drift stays. So half of that
sum, negated, is the *gap*: the loss at the ranks' own weights above the loss at their mean.

A late merge makes that drift unstable at about half of the learning rate that DDP bears, and no
rule foresees it. So the ranks measure the gap, and wait for each round while it is large. Waiting
ranks have no late merge to measure. They try again after a while, unless the learning rate has
risen, and wait twice as long if the gap comes back.

On a very slow link, even a waiting round is too thin to take all the drift back. One in a few steps
is then merged late after all, which measures the rest. While that is large, the rounds get fuller.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection
from typing import NamedTuple

import torch

from thinwire._base.thin_rounds import AVERAGE_BITS, DENSE_BITS
from thinwire.methods.continuous.interface import Backward
from thinwire.wire.staging import HostCopy

_LIMIT = 0.02
"""The gap, as a share of the loss, from which the ranks wait. Twice as much, where waiting is dear,
saved little time and cost a regression up to 10 % more."""

_LIMIT_AGAIN = 0.01
"""The same after a wait, since the training is then known to be delicate."""

_CALM = 0.003
"""The gap below which fuller rounds hardly lower the loss. With the thinnest rounds, a transformer
has ended five times its gap above DDP, so only below this may they be as thin as the link."""

_LASTING = 2 * _LIMIT
"""The gap from which thin waiting rounds get fuller. About half of it comes from the late merge by
which it is measured."""

_DOUBLING_STEPS = 8
"""Their bits double or halve in so many steps, which leaves the running mean the time to follow."""

_SOARING = 0.06
"""A gap that gets this far before the ranks can act has doubled in a step or two. So fast a drift
also outgrows what a round of signs takes back, and a try at the same rate would do lasting harm.
That isn't so while the loss falls steeply, as it does without a warm-up."""

_RISE = 0.3
"""A loss that rises by this share of itself during a wait shows such a drift too."""

_DECAYED = 0.7
"""The part of its learning rate to which such a training must come down for a try."""

_MEMORY = 0.9
"""What a step keeps of the earlier ones, in each running mean."""

_REMEMBERED_STEPS = round(1 / (1 - _MEMORY))

_FEWEST_STEPS = 5
"""The gap is spread over at least so many steps, since a single one has much noise."""

_SHORTEST_WAIT, _LONGEST_WAIT = 32, 512
"""Steps before a try."""

_LEAST_SPREADS, _MOST_SPREADS = 1.0, 30.0
"""The loss counts as at least and at most so many times its usual change between two batches. It
may be near zero by chance or, with a constant term, have any size."""

_LARGEST_CHANGE = 3.0
"""A change of the loss counts as at most so many times the usual one."""


class GapReport(NamedTuple):
    """One rank's steps since its last report, each weighted by its share of a step's samples.

    Attributes:
        gap: the sum of their gaps, as shares of the loss.
        steps: their number.
        rate: the learning rate of the last one.
        trend: the sum of their losses above the running mean, as shares of the loss.
    """

    gap: float = 0.0
    steps: float = 0.0
    rate: float = 0.0
    trend: float = 0.0


class Wait(NamedTuple):
    """What the ranks have found. A checkpoint has its numbers.

    Attributes:
        is_on: whether each step waits for its own round.
        has_soared: whether that round must be more exact.
        steps_left: before the next try.
        length: the steps that this wait, or the last one, began with.
        rate: the learning rate at its beginning.
    """

    is_on: float = False
    has_soared: float = False
    steps_left: float = 0.0
    length: float = 0.0
    rate: float = 0.0


class Gap:
    """Measures this rank's part of the gap, and decides from all ranks' reports whether to wait.

    Args:
        state: the fields of `Wait`, in main memory. It is updated in place.

    Attributes:
        calm_steps: for so many of the last steps, the gap has been calm without a break.
        thin_bits: of each weight in a waiting round, on a link that is too slow for an average in
            each step. It is 0 on any other link, and until the first wait.
    """

    def __init__(self, state: torch.Tensor):
        self._state = state.numpy()  # a task may run under inference mode
        self._unread: deque[tuple[float, HostCopy]] = deque()
        self._loss = self._spread = self._rate = 0.0
        self._lowest = math.inf  # the loss during this wait
        self._last_loss: float | None = None
        self._num_losses = 0
        self._gap = self._steps = self._trend = 0.0
        self.calm_steps = 0.0
        self.thin_bits = 0.0

    @property
    def wait(self) -> Wait:
        """What the ranks have found by the last round."""
        return Wait(*self._state.tolist())

    @property
    def size(self) -> float:
        """The gap of the last steps, as a share of the loss."""
        # A drift that swings, and is merged several steps late, may show with either sign.
        return abs(self._gap) / max(self._steps, _FEWEST_STEPS)

    @property
    def is_calm(self) -> bool:
        """Whether the gap is known to be small, and has never made the ranks wait."""
        return bool(self._spread) and self.size < _CALM and not self.wait.length

    def note_step(self, share: float, slope: torch.Tensor | float, backward: Backward) -> None:
        """The worker has merged corrections whose product with its gradient was `slope`."""
        numbers = [slope * backward.shrinkage, backward.loss, backward.rate]
        self._unread.append(
            (share, HostCopy(*(torch.as_tensor(x, device=_device(x)) for x in numbers)))
        )

    def report(self) -> GapReport:
        """The steps whose numbers have reached the host. It doesn't wait for a GPU."""
        gap = steps = trend = 0.0
        while self._unread and self._unread[0][1].has_arrived():
            share, copy = self._unread.popleft()
            slope, loss, self._rate = (math.nan if x.is_meta else float(x) for x in copy.wait())
            if math.isfinite(slope + loss) and (scale := self._scale_with(loss)):
                gap += share * (self._rise(scale) - slope / 2 / scale)
                trend += share * (loss - self._loss) / scale
            steps += share
        return GapReport(gap, steps, self._rate, trend)

    def _scale_with(self, loss: float) -> float:
        """The size of the loss lately; 0 while it is unknown."""
        last, self._last_loss = self._last_loss, loss
        if last is None:
            return 0.0
        self._num_losses += 1
        weight = max(1 - _MEMORY, 1 / self._num_losses)
        self._loss += weight * (loss - self._loss)
        change = abs(loss - last)
        if self._spread:  # a loss that explodes mustn't enlarge its own measure as fast
            change = min(change, _LARGEST_CHANGE * self._spread)
        self._spread += weight * (change - self._spread)
        return min(
            max(abs(self._loss), _LEAST_SPREADS * self._spread), _MOST_SPREADS * self._spread
        )

    def _rise(self, scale: float) -> float:
        """Stands for the gap of waiting ranks, if their rounds are too coarse to keep them near."""
        self._lowest = min(self._lowest, self._loss) if self.wait.is_on else math.inf
        rise = (self._loss - self._lowest) / scale
        return rise if rise > _RISE and self._loss - self._lowest > self._spread else 0.0

    def judge(self, reports: Collection[GapReport], waiting_bits: float = AVERAGE_BITS) -> None:
        """Take in all ranks' reports of a round. All have the same, and so decide alike.

        Args:
            reports: one of each rank.
            waiting_bits: of each weight, with which a wait begins on this link.
        """
        steps = math.fsum(report.steps for report in reports)
        rate = max(report.rate for report in reports)
        self._gap = self._gap * _MEMORY**steps + math.fsum(report.gap for report in reports)
        self._steps = self._steps * _MEMORY**steps + steps
        self._trend = self._trend / 2**steps + math.fsum(report.trend for report in reports)
        size, wait = self.size, self.wait
        if not wait.is_on and size > (_LIMIT_AGAIN if wait.length else _LIMIT):
            length = min(max(2 * wait.length, _SHORTEST_WAIT), _LONGEST_WAIT)
            wait = Wait(is_on=True, steps_left=length, length=length, rate=rate)
        self._follow_thin_wait(wait, steps, waiting_bits)
        if wait.is_on:
            # The reports of the last steps before a wait come during it.
            has_soared = bool(wait.has_soared) or (size > _SOARING and self._trend > 0)
            wait = wait._replace(has_soared=has_soared, steps_left=max(wait.steps_left - steps, 0))
            # If even the waiting rounds leave so large a gap, a try is bound to fail.
            is_due = not (wait.steps_left or (self.thin_bits and size > _LIMIT))
            if is_due and rate <= wait.rate * (_DECAYED if has_soared else 1.0):
                wait = Wait(length=wait.length)
                self._gap = self._steps = 0.0
        self._state[:] = wait
        self.calm_steps = self.calm_steps + steps if self.is_calm else 0.0

    def _follow_thin_wait(self, wait: Wait, steps: float, waiting_bits: float) -> None:
        """Give the rounds more bits while the gap lasts, and fewer again once it is small."""
        if waiting_bits >= AVERAGE_BITS:
            self.thin_bits = 0.0
        elif wait.is_on and not wait.has_soared:
            bits = self.thin_bits
            factor = 2 ** (min(steps, 1.0) / _DOUBLING_STEPS)
            # At first, the running mean still has the gap from before the wait.
            if self.size > _LASTING and wait.length - wait.steps_left >= _REMEMBERED_STEPS:
                bits *= factor
            elif self.size < _LIMIT:
                bits /= factor
            self.thin_bits = min(max(bits, waiting_bits), DENSE_BITS)


def _device(x: torch.Tensor | float) -> torch.device | str:
    return x.device if isinstance(x, torch.Tensor) else "cpu"

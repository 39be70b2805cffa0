"""What the ranks' drift costs under `continuous`, measured without a further pass.

A merge moves rank r by c_r towards the mean, and the shares s_r make Σ s_r·c_r zero. The rank has
just taken a gradient g_r at the weights that this merge corrects, on samples that c_r hasn't seen.
In Σ s_r·g_r·c_r the common slope cancels, and the curvature along the drift stays. So half of that
sum, negated, is the *gap*: the loss at the ranks' own weights above the loss at their mean.

A late merge makes that drift unstable at about half of the learning rate that DDP bears, and no
rule foresees it. So the ranks measure the gap, and wait for each round while it is large. Waiting
ranks have no late merge to measure. They try again after a while, and wait twice as long if the gap
comes back. A try costs little, since the next wait takes back the drift that it has caused.
"""

from __future__ import annotations

import math
import os
from collections import deque
from collections.abc import Iterable
from typing import NamedTuple, Protocol, runtime_checkable

import torch

from thinwire.wire.staging import HostCopy

_LIMIT = float(os.environ.get("LIMIT", 0.02))
"""The gap, as a share of the loss, from which the ranks wait."""

_MEMORY = 0.9
"""What a step keeps of the earlier ones, in each running mean."""

_FEWEST_STEPS = 5
"""The gap is spread over at least so many steps, since a single one has much noise."""

_SHORTEST_WAIT, _LONGEST_WAIT = int(os.environ.get("WAIT", 32)), 512
"""Rounds after which the ranks try to do without waiting."""

_LEAST_SPREADS, _MOST_SPREADS = 1.0, 50.0
"""The loss counts as at least and at most so many times its usual change between two batches. It
may be near zero by chance or, with a constant term, have any size."""


class Backward(NamedTuple):
    """What a script's backward passes have seen in one step.

    Attributes:
        loss: the sum of their losses, or NaN if it is unknown.
        shrinkage: their gradient over the one that the optimizer has got, as after clipping.
    """

    loss: torch.Tensor | float = math.nan
    shrinkage: torch.Tensor | float = 1.0


@runtime_checkable
class Script(Protocol):
    """The body of a script's loop, with the `backward` of the step under way."""

    backward: Backward

    def say(self, text: str) -> None:
        """Print a line on each host. All ranks call."""
        ...


class GapReport(NamedTuple):
    """One rank's steps since its last report, each weighted by its share of a step's samples.

    Attributes:
        gap: the sum of their gaps, as shares of the loss.
        steps: their number.
    """

    gap: float = 0.0
    steps: float = 0.0


class Gap:
    """Measures this rank's part of the gap, and decides from all ranks' reports whether to wait.

    Args:
        waits: the rounds that the ranks have yet to wait for, and the length of that wait. It is
            updated in place, so that a checkpoint has it.

    Attributes:
        size: the gap that has begun the last wait, as a share of the loss.
    """

    def __init__(self, waits: torch.Tensor):
        self.size = 0.0
        self._waits = waits.numpy()
        self._unread: deque[tuple[float, HostCopy]] = deque()
        self._loss = self._spread = 0.0
        self._last_loss: float | None = None
        self._num_losses = 0
        self._gap = self._steps = 0.0

    @property
    def is_large(self) -> bool:
        """Whether each step should wait for its own round."""
        return bool(self._waits[0] > 0)

    def note_step(self, share: float, slope: torch.Tensor | float, backward: Backward) -> None:
        """The worker has merged corrections whose product with its gradient was `slope`."""
        if not isinstance(slope, torch.Tensor):
            slope = torch.zeros((), device=getattr(backward.loss, "device", "cpu"))
        if not slope.is_meta:
            loss = torch.zeros_like(slope) + backward.loss
            self._unread.append((share, HostCopy(torch.stack([slope * backward.shrinkage, loss]))))

    def report(self) -> GapReport:
        """The steps whose numbers have reached the host. It doesn't wait for a GPU."""
        gap = steps = 0.0
        while self._unread and self._unread[0][1].has_arrived():
            share, copy = self._unread.popleft()
            slope, loss = copy.wait()[0].tolist()
            if math.isfinite(slope + loss) and (scale := self._scale_with(loss)):
                gap -= share * slope / 2 / scale
                steps += share
        return GapReport(gap, steps)

    def _scale_with(self, loss: float) -> float:
        """The size of the loss lately; 0 while it is unknown."""
        last, self._last_loss = self._last_loss, loss
        if last is None:
            return 0.0
        self._num_losses += 1
        weight = max(1 - _MEMORY, 1 / self._num_losses)
        self._loss += weight * (abs(loss) - self._loss)
        self._spread += weight * (abs(loss - last) - self._spread)
        return min(max(self._loss, _LEAST_SPREADS * self._spread), _MOST_SPREADS * self._spread)

    def judge(self, reports: Iterable[GapReport]) -> None:
        """Take in all ranks' reports of a round. All have the same, and so decide alike."""
        gap, steps = map(math.fsum, zip(*reports, strict=True))
        if self.is_large:
            self._waits[0] -= steps > 0
            return
        self._gap = self._gap * _MEMORY**steps + gap
        self._steps = self._steps * _MEMORY**steps + steps
        # A drift that swings, and is merged several steps late, may show with either sign.
        size = abs(self._gap) / max(self._steps, _FEWEST_STEPS)
        if TRACE is not None:
            TRACE.append(self._gap / max(self._steps, _FEWEST_STEPS))
        if size > _LIMIT:
            self.size = size
            self._waits[:] = min(max(2 * self._waits[1], _SHORTEST_WAIT), _LONGEST_WAIT)
            self._gap = self._steps = 0.0


TRACE = None

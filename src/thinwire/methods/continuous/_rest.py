"""Whether what a rank of `continuous` has yet to send still matters.

Signs leave a *rest* in each rank's weights, so the ranks' mean takes a round in 4 bits. On such a
link that lasts for many steps. But a learning rate that decays lets the rounds catch up, and the
common model θ is then as good as the mean.

Shape suffixes: P all parameters, S sampled ones, N steps.
"""

from __future__ import annotations

import torch

from thinwire._base.flat import pieces
from thinwire._base.ring import Ring
from thinwire.wire.staging import copied_to

_SAMPLES = 1024

_REMEMBERED = 512
"""Steps, whose median is the usual rest."""

_SHRUNK = 0.4
"""The part of its usual size to which the rest must have come down. A round in 4 bits would leave
half as much. The gap says nothing of the progress by which θ lags behind all ranks."""

_MOST_GAP = 3e-4
"""The share of the loss that the rest may cost, by the gap of the last steps."""

_RECENT = 10
"""The steps that such a gap stands for."""

_OUTLIER = 4
"""No weight may be further from θ than so many times the sample's largest entry usually is. A
script may have set a few weights after its last step."""


class Rest:
    """Follows a sample of one rank's rest. Only `is_negligible` waits for a GPU."""

    def __init__(self) -> None:
        self._samples = Ring(_REMEMBERED)
        self._gap = 0.0
        self._measured = Ring(_RECENT)  # the samples of that gap's steps

    def note(self, params_P: torch.Tensor, theta_P: torch.Tensor, gap: float | None) -> None:
        """A step has ended with these weights, and with this `Gap.size` unless it has waited."""
        stride = len(params_P) // _SAMPLES | 1  # an odd one follows no column of a matrix
        sample_S = _difference(params_P[::stride], theta_P[::stride])
        self._samples.add(sample_S)
        if gap is not None:
            self._gap = gap
            self._measured.add(sample_S)

    def is_negligible(self, params_P: torch.Tensor, theta_P: torch.Tensor) -> bool:
        """Whether θ may stand for these weights."""
        if self._samples.count < _RECENT or not self._measured.count or params_P.is_meta:
            return False
        rest_NS = self._samples.last(_REMEMBERED).to("cpu")
        size_N = torch.linalg.vector_norm(rest_NS, dim=1)
        has_shrunk = size_N[-1] <= _SHRUNK * size_N.median()
        # A gap grows with the square of the rest.
        square = float(self._measured.last(_RECENT).square().sum(1).mean())
        is_cheap = self._gap * size_N[-1] ** 2 <= _MOST_GAP * square
        if not (has_shrunk and is_cheap):  # also for NaN
            return False
        limit = _OUTLIER * float(rest_NS.abs().amax(1).median())
        largest = [_difference(params_P[x], theta_P[x]).abs_().max() for x in pieces(params_P)]
        return float(torch.stack(largest).max()) <= limit


def _difference(x: torch.Tensor, theta: torch.Tensor) -> torch.Tensor:
    return x - (theta if theta.device == x.device else copied_to(theta.contiguous(), x.device))

"""The global model of methods with an outer step, kept in host memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import torch

from thinwire._base.flat import Layer, pieces
from thinwire.compress.differences import difference
from thinwire.wire.staging import to_host
from thinwire.worker import Worker


class GlobalModel:
    """θ beside a worker's parameters x, for one exchange. An accelerator holds no copy of either.

    Args:
        w: the worker.
        theta: from `w.remember_model(name, on_host=True)`.

    Attributes:
        idle: layers that are frozen and still equal θ.
    """

    def __init__(self, w: Worker, theta: torch.Tensor):
        self._theta, self._params = theta, w.params
        self.idle = [layer for layer in w.frozen if self._unchanged(layer)]

    def _unchanged(self, layer: Layer) -> bool:
        theta, x = (each[layer.start : layer.stop] for each in (self._theta, self._params))
        return all(torch.equal(theta[p].to(x.dtype), *to_host(x[p])) for p in pieces(theta))

    def delta(self, share: float, part: slice) -> torch.Tensor:
        """A part of `share · (θ − x)`, as a new tensor in host memory.

        Idle layers get −0.0. A sum is −0.0 only if all its terms are, and `a − a` is +0.0. So all
        workers learn from the sum which layers are idle everywhere, without another message.
        """
        delta = self._theta.new_empty(part.stop - part.start)
        difference(self._theta, self._params, share, part, delta)
        for layer in self.idle:
            delta[within(part, layer)] = -0.0
        return delta

    def update(
        self,
        step: Callable[[torch.Tensor, slice, torch.Tensor], object],
        part: slice,
        delta: torch.Tensor,
    ) -> None:
        """Step a part of θ, except for layers that are idle on all workers, and copy it to x.

        Args:
            step: as `OwnOptimizer.step_and_copy`.
            part: of the parameters.
            delta: that part of Δ, the sum of all workers' `delta`.
        """
        idle = [layer for layer in self.idle if _minus_zero(delta[within(part, layer)])]
        for span in outside(part, idle):
            step(delta[within(part, span)], span, self._params[span])


def to_mean(theta: torch.Tensor, delta: torch.Tensor, part: slice, x: torch.Tensor) -> None:
    """The outer step that ends at the workers' mean; with θ given, a `step` of `GlobalModel`."""
    x.copy_(theta[part].sub_(delta))


def within(part: slice, span: slice | Layer) -> slice:
    """Where a span of a vector lies in a part of that vector; selects nothing if it doesn't."""
    return slice(max(span.start - part.start, 0), max(span.stop - part.start, 0))


def outside(part: slice, layers: Sequence[Layer]) -> Iterator[slice]:
    """The spans of a part of the parameters that belong to none of these layers."""
    start = part.start
    for layer in layers:
        if start < min(layer.start, part.stop):
            yield slice(start, min(layer.start, part.stop))
        start = max(start, layer.stop)
    if start < part.stop:
        yield slice(start, part.stop)


def _minus_zero(x: torch.Tensor) -> bool:
    return bool(len(x) and x.signbit().all() and not x.any())

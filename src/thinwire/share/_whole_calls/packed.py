"""Copies of the trained weights in a few vectors, so that hundreds of them take few kernels."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence

import torch

from thinwire.share._script.trees import plain_data
from thinwire.share._transport.buckets import GROUP, Span, spans_of


class Packing:
    """Where each weight lies. Its copy has its strides, since a gradient gets those.

    Args:
        keys: Only weights with equal keys share a vector.

    Attributes:
        firsts: The position of each vector's first weight.
    """

    def __init__(self, params: Sequence[torch.Tensor], keys: Sequence[Hashable] | None = None):
        self._params = params
        self._orders = list(map(_memory_order, params))
        alike: dict[tuple[Hashable, ...], list[int]] = defaultdict(list)
        for index, param in enumerate(params):
            alike[keys[index] if keys else None, param.device, param.dtype].append(index)
        self._spans: list[tuple[list[int], Span]] = []
        for indices in alike.values():
            weights = [self._in_memory_order(index) for index in indices]
            full = None if weights[0].is_cpu else GROUP
            spans = spans_of([x.shape for x in weights], [x.dtype for x in weights], full)
            self._spans += [([indices[x] for x in span.members], span) for span in spans]
        self.firsts = [indices[0] for indices, _ in self._spans]

    def read(self) -> Iterator[torch.Tensor]:
        """New vectors with the present weights, each made when it is asked for."""
        for indices, span in self._spans:
            weights = list(map(self._in_memory_order, indices))
            yield span.flatten(weights, weights[0].device)

    def split(self, vectors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
        """Each weight, in the memory of such vectors."""
        weights = {}
        for (indices, span), vector in zip(self._spans, vectors, strict=True):
            for index, weight in zip(indices, span.split(vector), strict=True):
                order = self._orders[index]
                back = order and sorted(range(len(order)), key=order.__getitem__)
                weights[index] = weight.permute(back) if back else weight
        return [weights[index] for index in range(len(weights))]

    def _in_memory_order(self, index: int) -> torch.Tensor:
        order = self._orders[index]
        return plain_data(self._params[index]).permute(order) if order else self._params[index]


def _memory_order(tensor: torch.Tensor) -> list[int] | None:
    """The dimensions from the outermost on. None if they are in their usual order."""
    strides = tensor.stride()
    if all(a >= b for a, b in itertools.pairwise(strides)):
        return None
    return sorted(range(len(strides)), key=strides.__getitem__, reverse=True)

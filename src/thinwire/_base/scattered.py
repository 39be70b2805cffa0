"""A flat vector whose parts lie in separate tensors, as the gradients of a plain loop do."""

from __future__ import annotations

import bisect
import functools
from collections.abc import Sequence

import numpy as np
import torch


class Scattered:
    """Refers to the parts, without a copy. What no part covers is zero.

    Args:
        parts: contiguous tensors of any shape, by their first places, in ascending order.
        like: a vector with the length, dtype and device of the whole.

    >>> whole = Scattered({1: torch.tensor([[1.0, 2.0]]), 4: torch.tensor([3.0])}, torch.empty(6))
    >>> whole.gather().tolist(), whole[2:5].gather().tolist(), whole.gather(stride=2).tolist()
    ([0.0, 1.0, 2.0, 0.0, 3.0, 0.0], [2.0, 0.0, 3.0], [0.0, 2.0, 3.0])
    """

    def __init__(self, parts: dict[int, torch.Tensor], like: torch.Tensor):
        self.parts = parts
        self.like = like

    @staticmethod
    def of(vector: torch.Tensor) -> Scattered:
        """One part."""
        return Scattered({0: vector.contiguous()}, vector)

    @functools.cached_property
    def _starts(self) -> Sequence[int]:
        return [*self.parts]

    def __getitem__(self, span: slice) -> Scattered:
        """Its first part may begin before place 0, and its last one end beyond its length."""
        first = max(bisect.bisect_right(self._starts, span.start) - 1, 0)
        starts = self._starts[first : bisect.bisect_left(self._starts, span.stop)]
        return Scattered({at - span.start: self.parts[at] for at in starts}, self.like[span])

    def gather(self, stride: int = 1) -> torch.Tensor:
        """Every `stride`-th value, as one vector. On a GPU that takes one launch and no wait."""
        length = len(self.like)
        pieces: list[torch.Tensor] = []
        count = 0
        for start, part in self.parts.items():
            first = -(-max(start, 0) // stride)
            stop = min(start + part.numel(), length)
            if first * stride >= stop:
                continue
            if first > count:
                pieces.append(self.like.new_zeros(first - count))
            pieces.append(part.view(-1)[first * stride - start : stop - start : stride])
            count = first + len(pieces[-1])
        if (missing := -(-length // stride) - count) or not pieces:
            pieces.append(self.like.new_zeros(missing))
        return pieces[0] if len(pieces) == 1 else torch.cat(pieces)

    def table(self) -> np.ndarray:
        """For a compiled loop: each part's first place, its end and its address. It holds for as
        long as this object lives."""
        rows = [(at, at + part.numel(), part.data_ptr()) for at, part in self.parts.items()]
        return np.array(rows, np.int64).reshape(-1, 3)

"""Tells apart a model's backward passes by their purpose.

What rounding leaves out of a gradient is added to a later one. That must be one of the same kind:
an attack's gradient is discarded, and may be a thousand times larger than the training's.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Sequence

import torch

from thinwire._base.torch_internals import version


class PassKinds:
    """Those of one workload. A kind is a line, and how often its gradient was dropped."""

    def __init__(self) -> None:
        self._lines: dict[int, tuple[int, int, object]] = {}
        self._line = 0

    def begin(self, params: Sequence[torch.Tensor], weights: int) -> int:
        """The kind of the backward pass that begins. `weights` changes with the weights."""
        frames = traceback.walk_stack(sys._getframe(1))
        self._line = hash(tuple((id(frame.f_code), line) for frame, line in frames))
        earlier, num_dropped, left = self._lines.get(self._line, (None, 0, None))
        num_dropped = num_dropped + (left != _fingerprint(params)) if earlier == weights else 0
        self._lines[self._line] = weights, num_dropped, None
        return hash((id(self), self._line, num_dropped))

    def end(self, params: Sequence[torch.Tensor]) -> None:
        """Note the gradients as the pass has left them. The next one of its kind adds to those."""
        self._lines[self._line] = *self._lines[self._line][:2], _fingerprint(params)


def _fingerprint(params: Sequence[torch.Tensor]) -> object:
    gradient = next((param.grad for param in params if param.grad is not None), None)
    return gradient is not None and (id(gradient), version(gradient))

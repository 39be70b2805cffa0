"""Notices that a script has put other weights into its model between two steps."""

from __future__ import annotations

import torch

from thinwire.wire.base import Comm
from thinwire.wire.staging import HostCopy

_SAMPLES = 1024

_LARGE = 10
"""An edit counts from so many times a step's change. Clamping the weights is a smaller one."""


class EditWatch:
    """Compares a sample of the weights at the end of a step and at the beginning of the next.

    The samples are read after the next backward pass, so nobody waits for a GPU to copy them.
    """

    def __init__(self) -> None:
        self._began: HostCopy | None = None
        self._last: tuple[HostCopy, HostCopy] | None = None

    def begin_step(self, params_P: torch.Tensor) -> None:
        """A step begins with these weights."""
        self._began = _sample(params_P)

    def end_step(self, params_P: torch.Tensor) -> None:
        """The method leaves these weights to the script."""
        self._last = self._began and (self._began, _sample(params_P))

    def has_jumped(self, comm: Comm) -> bool:
        """Whether the step under way began far from where the last one ended."""
        if self._began is None or self._last is None:
            return False
        before, left, found = (copy.wait(comm)[0] for copy in (*self._last, self._began))
        return bool(torch.dist(found, left) > _LARGE * torch.dist(left, before))


def _sample(params_P: torch.Tensor) -> HostCopy:
    # An odd stride follows no column of a matrix.
    return HostCopy(params_P[:: len(params_P) // _SAMPLES | 1].to(torch.float32, copy=True))

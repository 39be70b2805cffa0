"""Keeps a few numbers of each of the last steps, without a tensor for each.

A small tensor that outlives its step lodges in glibc's heap beside a large one of that step. The
large one's place is then too tight for its aligned successor. So the heap grew by an embedding's
gradient in every step, and each of its pages was a page fault.
"""

from __future__ import annotations

import torch


class Ring:
    """The last tensors of one shape, as the rows of one tensor on the last one's device.

    Attributes:
        count: all that have been added.

    >>> ring = Ring(3)
    >>> for number in torch.arange(5.0):
    ...     ring.add(number)
    >>> ring.last(2).tolist(), ring.last(9).tolist()
    ([3.0, 4.0], [2.0, 3.0, 4.0])
    """

    def __init__(self, length: int):
        self._length = length
        self._rows = torch.empty(0)
        self.count = 0

    def add(self, row: torch.Tensor) -> None:
        """Copy it in float32, without a wait for its GPU."""
        if not self.count:
            with torch.inference_mode(False):
                shape = self._length, *row.shape
                self._rows = torch.empty(shape, dtype=torch.float32, device=row.device)
        self._rows = self._rows.to(row.device)
        row = getattr(row, "_local_tensor", row)  # of a DTensor
        self._rows[self.count % self._length] = row.detach()
        self.count += 1

    def last(self, number: int) -> torch.Tensor:
        """A copy of at most so many rows, with the newest one last."""
        end = self.count % self._length
        number = min(number, self.count, self._length)
        earlier = self._rows[self._length - max(number - end, 0) :]
        return torch.cat([earlier, self._rows[max(end - number, 0) : end]])

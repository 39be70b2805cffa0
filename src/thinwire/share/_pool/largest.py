"""Keeps a batch on the first host if it is larger than all that this host has computed whole.

Half of such a batch may fit where the whole doesn't. A search for the largest batch would then find
one that fails later, in a check or without a joiner.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from thinwire.share._script.trees import tensors_of


class BatchSize(NamedTuple):
    """The measures with which a pass's memory grows.

    Attributes:
        values: Those of all its tensors, since images may come as a list.
        length: Its longest dimension. Attention takes more for fewer and longer sequences.
    """

    values: int
    length: int

    @staticmethod
    def of(batch: Any) -> BatchSize:
        """This doesn't wait for a GPU."""
        tensors = tensors_of(batch)
        lengths = (length for x in tensors if not x.is_nested for length in x.shape)
        return BatchSize(sum(tensor.numel() for tensor in tensors), max(lengths, default=0))

    def covers(self, other: BatchSize) -> bool:
        """Whether it is at least as large by both measures."""
        return self.values >= other.values and self.length >= other.length


class LargestBatch:
    """The largest sizes for which the first host has run both passes of one model.

    There may be several: many short texts and one long text say nothing of many long ones.
    """

    def __init__(self) -> None:
        self._sizes: list[BatchSize] = []

    def covers(self, size: BatchSize) -> bool:
        """Whether a batch of this size is known to fit."""
        return any(known.covers(size) for known in self._sizes)

    def note(self, size: BatchSize) -> None:
        """After the backward pass of a whole batch on the first host."""
        if not self.covers(size):
            self._sizes = [size, *(known for known in self._sizes if not size.covers(known))]

    def forget(self) -> None:
        """Each sample takes more memory from now on."""
        self._sizes = []

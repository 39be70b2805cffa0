"""A loader whose later batches can be read before the evaluation's loop has come to them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

from thinwire._base.devices import TrainingPeak, spare_memory
from thinwire.share import _time
from thinwire.share._script.random import generator_digests
from thinwire.share._script.trees import tensors_of

WINDOW = 64
"""The most batches that are read ahead. A joiner that needs longer for one of them gets none."""

_MAX_BYTES = 256 * 10**6
"""Accelerate has put the batches on the GPU, so no more than this waits there."""


def size_of(tree: Any) -> int:
    """The bytes of the tensors in a batch or an output."""
    return sum(tensor.nbytes for tensor in tensors_of(tree))


class ReadAhead:
    """Stands in for the loader of one evaluation. The loop gets the same batches in their order.

    Attributes:
        position: The index of the batch that the loop has now.
        seconds: The time that `read` has spent in the loader.
        has_drawn: Whether reading ahead has drawn random numbers, as a masking collator does.
    """

    def __init__(self, loader: Any, device: torch.device):
        self.position = -1
        self.has_drawn = False
        self._device = device
        self.seconds = 0.0
        self._loader = loader
        self._source: Iterator[Any] | None = None
        self._waiting: dict[int, Any] = {}
        self._waiting_size = 0
        self._batch_size = 0
        self._peak = TrainingPeak(device)
        self._unclaimed: Any = None
        self._num_read = 0
        self._is_exhausted = False
        self._has_hidden_end = False
        self._error: Exception | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        # A callback may go through the loader too.
        return self._batches() if self._source is None else iter(self._loader)

    @property
    def keeps_last(self) -> bool:
        """Whether the last batch is short. `gather_for_metrics` then cuts what its step gathers."""
        return getattr(self._loader, "remainder", -1) > 0

    def claim(self, inputs: Any) -> bool:
        """Whether a step is the loop's own for its present batch. A callback may run others."""
        if inputs is not self._unclaimed:
            return False
        self._unclaimed = None
        self._batch_size = max(self._batch_size, size_of(inputs))
        return True

    def count_left(self) -> int:
        """The batches after the present one. Without a length, as many as reading ahead shows."""
        if not self._is_exhausted:
            try:
                return max(len(self._loader), self._num_read) - self.position - 1
            except TypeError:
                self.read(self.position + WINDOW)
        return len(self._waiting)

    def read(self, index: int) -> Any:
        """A later batch. None if it lies too far ahead, or is a last one that the loop keeps."""
        began = _time.now()
        while self._num_read <= index and not self._is_exhausted and self._has_room():
            generators = generator_digests(self._device)
            self._read_next()
            self.has_drawn |= generator_digests(self._device) != generators
        self.seconds += _time.now() - began
        is_last = self._is_exhausted and index == self._num_read - 1
        return None if is_last and self.keeps_last else self._waiting.get(index)

    def _has_room(self) -> bool:
        if self._peak.size is not None:
            self._peak.note()
            # A loader that runs out of memory can't go on, and a later batch may be longer.
            needed = 2 * (self._waiting_size + self._batch_size)
            if spare_memory(self._device, self._peak.size) < needed:
                return False
        return len(self._waiting) < 4 or self._waiting_size < _MAX_BYTES

    def _read_next(self) -> None:
        assert self._source is not None
        try:
            self._waiting[self._num_read] = next(self._source)
        except Exception as error:  # the loop gets it when it has come that far
            self._error = None if isinstance(error, StopIteration) else error
            self._is_exhausted = True
            return
        self._waiting_size += size_of(self._waiting[self._num_read])
        self._num_read += 1
        # While this mark is set, Accelerate cuts every batch's results to the last one's size.
        if getattr(self._loader, "end_of_dataloader", False):
            self._loader.end_of_dataloader = False
            self._has_hidden_end = True
            self._is_exhausted = True

    def _batches(self) -> Iterator[Any]:
        self._source = source = iter(self._loader)
        while True:
            if self._waiting:
                self.position += 1
                if self._has_hidden_end and len(self._waiting) == 1:
                    self._loader.end_of_dataloader = True
                self._unclaimed = self._waiting.pop(self.position)
                self._waiting_size -= size_of(self._unclaimed)
                yield self._unclaimed
                continue
            if self._error is not None:
                raise self._error
            try:
                self._unclaimed = next(source)
            except StopIteration:
                return
            self.position += 1
            self._num_read += 1
            self._is_exhausted = bool(getattr(self._loader, "end_of_dataloader", False))
            yield self._unclaimed

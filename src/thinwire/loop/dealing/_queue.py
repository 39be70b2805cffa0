"""Lets a rank ask for batches as it learns that they are its own, and take requests back."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch.utils.data import Dataset

from thinwire.loop.data._reader import AbstractDatasetProxy, Reader


class BatchQueue:
    """Loads requested batches in the order of the requests. Each batch has a number, and is taken
    after those with lower numbers.

    A DataLoader asks its sampler for further batches all the time, and stops for good when there
    is none. While nothing is requested, its workers therefore get empty batches.
    """

    def __init__(self, loader: Any):
        self._waiting: deque[tuple[list[int], int]] = deque()
        self._loaded: dict[int | None, Any] = {}
        self._requested: set[int] = set()
        self._loader = loader
        self._batches: Iterator[Any] | None = None

    def request(self, number: int, indices: list[int]) -> None:
        """Have a batch loaded, unless that was asked for before."""
        if number not in self._requested:
            self._requested.add(number)
            self._waiting.append((indices, number))

    def take(self, number: int) -> Any:
        """Return a requested batch. Blocks until it is loaded."""
        if self._batches is None:
            self._batches = self._reader().read(self._requests())
        while number not in self._loaded:
            batch, arrived = next(self._batches)
            self._loaded[arrived] = batch
        batch = self._loaded[number]
        self._requested -= {n for n in self._loaded if n is not None and n <= number}
        self._loaded = {n: x for n, x in self._loaded.items() if n is not None and n > number}
        return batch

    def cancel(self) -> None:
        """Forget all requests. What is being loaded is dropped when a higher number is taken."""
        self._waiting.clear()
        self._requested.clear()

    def stop_workers(self) -> None:
        """Forget all requests. The next batch starts new workers, which see the dataset anew."""
        self._batches = None
        for store in (self._waiting, self._loaded, self._requested):
            store.clear()

    def _reader(self) -> Reader:
        """With the loader's present settings, as new workers of its own would have them."""
        return Reader(
            self._loader,
            dataset=_AllowingEmpty(self._loader.dataset),
            collate_fn=functools.partial(_collate, self._loader.collate_fn),
            persistent_workers=False,  # one pass lasts until `stop_workers`
            in_order=True,
        )

    def _requests(self) -> Iterator[tuple[list[int], int | None]]:
        while True:
            yield self._waiting.popleft() if self._waiting else ([], None)


class _AllowingEmpty(AbstractDatasetProxy, Dataset[Any]):
    """A dataset that isn't asked for an empty batch."""

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        (dataset,) = self._arguments
        if indices and (several := getattr(dataset, "__getitems__", None)):
            return several(indices)
        return [dataset[index] for index in indices]

    def __len__(self) -> int:
        return len(self._arguments[0])


def _collate(collate: Callable[[Any], Any], samples: list[Any]) -> Any:
    return collate(samples) if len(samples) else None

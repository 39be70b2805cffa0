"""Loads the batches that a rank is dealt, with the settings and as many workers as a loader has."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch.utils.data import DataLoader, Dataset

_SETTINGS = (
    "num_workers pin_memory timeout worker_init_fn multiprocessing_context generator "
    "prefetch_factor"
)


class BatchQueue:
    """Loads requested batches in the order of the requests. Each batch has a number, and is taken
    after those with lower numbers.

    A DataLoader asks its sampler for further batches all the time, and stops for good when there
    is none. While nothing is requested, its workers therefore get empty batches.
    """

    def __init__(self, loader: Any):
        self._waiting: deque[tuple[int, list[int]]] = deque()
        self._loading: deque[int | None] = deque()
        self._loaded: dict[int | None, Any] = {}
        self._requested: set[int] = set()
        self._loader = DataLoader(
            _AllowingEmpty(loader.dataset),
            batch_sampler=iter(self._next_indices, None),
            collate_fn=functools.partial(_collate, loader.collate_fn),
            **{name: getattr(loader, name) for name in _SETTINGS.split()},
        )
        self._batches: Iterator[Any] | None = None

    def request(self, number: int, indices: list[int]) -> None:
        """Have a batch loaded, unless that was asked for before."""
        if number not in self._requested:
            self._requested.add(number)
            self._waiting.append((number, indices))

    def take(self, number: int) -> Any:
        """Return a requested batch. Blocks until it is loaded."""
        if self._batches is None:
            self._batches = iter(self._loader)
        while number not in self._loaded:
            batch = next(self._batches)
            self._loaded[self._loading.popleft()] = batch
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
        for store in (self._waiting, self._loading, self._loaded, self._requested):
            store.clear()

    def _next_indices(self) -> list[int]:
        number, indices = self._waiting.popleft() if self._waiting else (None, [])
        self._loading.append(number)
        return indices


class _AllowingEmpty(Dataset[Any]):
    """A dataset that isn't asked for an empty batch. A `worker_init_fn` finds and sets the
    attributes of the dataset itself."""

    def __init__(self, dataset: Any):
        vars(self)["_dataset"] = dataset

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        if indices and (several := getattr(self._dataset, "__getitems__", None)):
            return several(indices)
        return [self._dataset[index] for index in indices]

    def __len__(self) -> int:
        return len(self._dataset)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self)["_dataset"], name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._dataset, name, value)

    def __reduce__(self) -> Any:
        return _AllowingEmpty, (self._dataset,)


def _collate(collate: Callable[[Any], Any], samples: list[Any]) -> Any:
    return collate(samples) if len(samples) else None

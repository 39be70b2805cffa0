"""Says which rank gets which batch of an epoch, and loads this rank's.

An epoch is the table that DDP would train on: a column of batches for each rank. An optimizer step
takes `passes` rows of one column. Dealing gives these cells to other ranks, so every sample still
comes once.
"""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

from thinwire.loop.dealing._queue import BatchQueue


class Dealer:
    """Loads any rank's batches, with the settings of a loader.

    Attributes:
        order: the indices of each batch of the epoch, row after row.
        num_rows: the batches that a rank would get under DDP.
        num_taken: the samples of all batches that have been taken.
    """

    def __init__(self, loader: Any, rank: int, size: int):
        self.order: Sequence[list[int]] = ()
        self.num_rows = len(loader)
        self.num_taken = 0
        self._rank = rank
        self._size = size
        self._loader = loader
        self._queue = BatchQueue(loader)
        self._first_number = 0  # the queue needs numbers that rise through the epochs

    def read_ahead(self, passes: int) -> int:
        """The steps of so many batches that the loader's workers load ahead."""
        return -(-self._loader.num_workers * (self._loader.prefetch_factor or 0) // passes)

    def request(self, row: int, passes: int, step: int) -> None:
        """Have the batches loaded of one of the steps that are numbered from `row` on."""
        ahead, column = divmod(step, self._size)
        for number, indices in self._cell(row + ahead * passes, passes, column).items():
            self._queue.request(number, indices)

    def take(self, row: int, passes: int, column: int) -> Iterator[Any]:
        """The batches of one step. Blocks until each is loaded."""
        for number, indices in self._cell(row, passes, column).items():
            self._queue.request(number, indices)  # a second pass may have cancelled the request
            self.num_taken += len(indices)
            yield self._queue.take(number)

    def take_own(self, rows: range) -> Iterator[Any]:
        """The batches that this rank would get under DDP, in place of all that were requested."""
        self.cancel()
        for row in rows:
            self.request(row, 1, self._rank)
        for row in rows:
            yield from self.take(row, 1, self._rank)

    def cancel(self) -> None:
        """Forget all requests."""
        self._first_number += self.num_rows * self._size
        self._queue.cancel()

    def end_epoch(self) -> None:
        """End the loader's workers, unless they are persistent."""
        self.cancel()
        if not (self._loader.persistent_workers and self._loader.num_workers):
            self.close()

    def close(self) -> None:
        """End the loader's workers."""
        self._queue.stop_workers()

    def _cell(self, first: int, passes: int, column: int) -> dict[int, list[int]]:
        rows = range(first, min(first + passes, self.num_rows))
        number = self._first_number + first * self._size + column * len(rows)
        # Accelerate fills an epoch's last row up from its beginning, too.
        places = ((row * self._size + column) % len(self.order) for row in rows)
        return dict(enumerate((self.order[place] for place in places), number))


def order_digest(order: Sequence[list[int]]) -> str:
    """Tells the orders of two ranks' batches apart."""
    return f"{zlib.crc32(array('q', chain.from_iterable(order))):08x}"

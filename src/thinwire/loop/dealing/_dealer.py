"""Says which rank gets which batch of an epoch, and loads this rank's.

A batch is named by the *position* of its global batch in the epoch, and by its *owner*, the rank
that gets it under DDP. An optimizer step takes `passes` successive batches of one owner. Dealing
gives whole steps to other ranks, so every sample still comes once.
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
        order: the indices of each batch of the epoch, by position and then by owner.
        num_batches: the batches that a rank would get under DDP.
        num_taken: the samples of all batches that have been taken.
    """

    def __init__(self, loader: Any, rank: int, size: int):
        self.order: Sequence[list[int]] = ()
        self.num_batches = len(loader)
        self.num_taken = 0
        self._rank = rank
        self._size = size
        self._loader = loader
        self._queue = BatchQueue(loader)
        self._first_number = 0  # the queue needs numbers that rise through the epochs

    def read_ahead(self, passes: int) -> int:
        """The steps of so many batches that the loader's workers load ahead."""
        return -(-self._loader.num_workers * (self._loader.prefetch_factor or 0) // passes)

    def request(self, position: int, passes: int, step: int) -> None:
        """Have the batches loaded of one of the steps that are numbered from `position` on."""
        ahead, owner = divmod(step, self._size)
        for number, indices in self._step(position + ahead * passes, passes, owner).items():
            self._queue.request(number, indices)

    def take(self, position: int, passes: int, owner: int) -> Iterator[Any]:
        """The batches of one step. Blocks until each is loaded."""
        for number, indices in self._step(position, passes, owner).items():
            self._queue.request(number, indices)  # a second pass may have cancelled the request
            self.num_taken += len(indices)
            yield self._queue.take(number)

    def take_own(self, positions: range) -> Iterator[Any]:
        """The batches that this rank would get under DDP, in place of all that were requested."""
        self.cancel()
        for position in positions:
            self.request(position, 1, self._rank)
        for position in positions:
            yield from self.take(position, 1, self._rank)

    def cancel(self) -> None:
        """Forget all requests."""
        self._first_number += self.num_batches * self._size
        self._queue.cancel()

    def end_epoch(self) -> None:
        """End the loader's workers, unless they are persistent."""
        self.cancel()
        if not (self._loader.persistent_workers and self._loader.num_workers):
            self.close()

    def close(self) -> None:
        """End the loader's workers."""
        self._queue.stop_workers()

    def _step(self, first: int, passes: int, owner: int) -> dict[int, list[int]]:
        positions = range(first, min(first + passes, self.num_batches))
        number = self._first_number + first * self._size + owner * len(positions)
        # Accelerate fills an epoch's last global batch up from its beginning, too.
        places = ((position * self._size + owner) % len(self.order) for position in positions)
        return dict(enumerate((self.order[place] for place in places), number))


def order_digest(order: Sequence[list[int]]) -> str:
    """Tells the orders of two ranks' batches apart."""
    return f"{zlib.crc32(array('q', chain.from_iterable(order))):08x}"

"""Where the vectors stay that last from step to step: on a card with room, or in main memory."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Hashable

import torch

from thinwire._base.devices import spare_memory
from thinwire._base.system.memory import memory_facts
from thinwire.share._memory.copies import is_shared
from thinwire.wire.staging import HostCopy, to_device

_MARGIN = 4
"""So many times the vectors' bytes must be to spare, since a later batch may be longer."""


class Store:
    """Vectors by key. Those that leave a card go to pinned memory, so that no copy waits.

    Args:
        size: The bytes of all vectors that it will hold.
    """

    def __init__(self, size: int):
        self._size = size
        self._vectors: dict[Hashable, torch.Tensor] = {}
        self._copies: dict[Hashable, HostCopy] = {}
        self._lent: set[Hashable] = set()
        self._has_room: dict[torch.device, bool] = {}
        self._has_left = False

    def __contains__(self, key: Hashable) -> bool:
        return key in self._vectors

    def read(self, key: Hashable, device: torch.device) -> torch.Tensor:
        """A vector on this device. It must not be written."""
        vector = self._vectors[key]
        # Only a copy from pinned memory is sure to be queued behind the copy to it.
        if key in self._copies and (device.type == "cpu" or not vector.is_pinned()):
            self._copies[key].wait()
        return to_device(vector, device)

    def take(self, key: Hashable, device: torch.device) -> torch.Tensor:
        """A vector on this device in float32, which may be written and is then `put` back."""
        vector = self.read(key, device)
        is_lent = key in self._lent and vector is self._vectors[key]
        return vector.to(torch.float32, copy=True) if is_lent else vector.float()

    def lend(self, key: Hashable) -> torch.Tensor:
        """A vector where it is. It won't change any more."""
        self._lent.add(key)
        if key in self._copies:
            self._copies.pop(key).wait()
        return self._vectors[key]

    def in_shared_memory(self, key: Hashable) -> torch.Tensor | None:
        """A vector, if that is where it lies."""
        vector = self._vectors[key]
        return vector if is_shared(vector) else None

    def pop(self, key: Hashable) -> torch.Tensor | None:
        """Forget a vector. Returns it, if its memory is free for another use."""
        is_free = key not in self._lent and key not in self._copies
        self._lent.discard(key)
        self._copies.pop(key, None)
        vector = self._vectors.pop(key, None)
        return vector if is_free else None

    def put(self, key: Hashable, vector: torch.Tensor) -> None:
        """Keep a vector, which the caller gives up."""
        buffer = self._vectors[key] if key in self._copies else None
        self.pop(key)
        if not (vector.is_cpu or self._fits(vector.device)):
            if buffer is None:
                buffer = self._buffer_for(vector)
            self._copies[key] = HostCopy(vector, into=[buffer])
            vector = buffer
        self._vectors[key] = vector

    def review(self) -> None:
        """See whether the cards still have room. If not, each vector leaves at its next `put`."""
        for device, has_room in self._has_room.items():
            self._has_room[device] = has_room and spare_memory(device) >= self._size

    def leave_gpu(self) -> None:
        """Move all vectors to main memory, and keep later ones there too."""
        self._has_left = True
        for key in [key for key, vector in self._vectors.items() if not vector.is_cpu]:
            self.put(key, self._vectors[key])

    def _fits(self, device: torch.device) -> bool:
        if self._has_left:
            return False
        if device not in self._has_room:
            self._has_room[device] = spare_memory(device) >= _MARGIN * self._size
        return self._has_room[device]

    def _buffer_for(self, vector: torch.Tensor) -> torch.Tensor:
        if not vector.is_mps and self._may_pin:
            with contextlib.suppress(RuntimeError):  # the system lets no more be pinned
                return torch.empty(len(vector), dtype=vector.dtype, device="cpu", pin_memory=True)
        return torch.empty_like(vector, device="cpu")

    @functools.cached_property
    def _may_pin(self) -> bool:
        return memory_facts()[1] >= _MARGIN * self._size

"""One stream of weights, and what a joiner needs that has missed some of it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import torch

from thinwire.share._transport.stream import WeightStream

Buffers = list[bytes | memoryview]
"""What `pack` makes."""


@dataclass
class Update:
    """The frames of one rounded change of the weights."""

    frames: list[Buffers] = field(default_factory=list)

    @property
    def size(self) -> int:
        """Its bytes."""
        return sum(len(buffer) for frame in self.frames for buffer in frame)


class Feed:
    """Rounded changes build on each other, so the last few are kept for joiners without a share.

    Attributes:
        is_exact: Whether the stream's weights have the first host's bits.
        updated_at: The number of passes at its last use.
    """

    def __init__(self, params: Sequence[torch.Tensor], full: int | None = None):
        self.stream = WeightStream(params, full)
        self.is_exact = True
        self.updated_at = 0
        self._updates: dict[int, tuple[Update, int]] = {}  # by the version, with its size

    @property
    def whole_size(self) -> int:
        """The bytes of all weights."""
        spans = self.stream.reference.spans
        return sum(sum(span.sizes) * span.dtype.itemsize for span in spans)

    def since(self, version: int | None) -> list[Update] | None:
        """The updates that follow a version. None if a joiner with it needs all weights."""
        if version is None:
            return None
        versions = range(version + 1, self.stream.version + 1)
        if versions and versions[0] not in self._updates:
            return None
        return [self._updates[number][0] for number in versions]

    def missed(self, version: int | None) -> int:
        """The bytes that bring a joiner from a version to the present one."""
        if version is None or self.since(version) is None:
            return self.whole_size
        return sum(size for number, (_, size) in self._updates.items() if number > version)

    def keep(self, update: Update | None, versions: Iterable[int | None]) -> None:
        """Note the newest update, which is None if it is exact. `versions` are the joiners'."""
        if update is None:
            self._updates.clear()
            return
        self._updates[self.stream.version] = update, update.size
        useful = [x for x in versions if x is not None and self.missed(x) < self.whole_size]
        oldest = min(useful, default=self.stream.version)
        self._updates = {number: x for number, x in self._updates.items() if number > oldest}

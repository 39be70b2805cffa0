"""Counts the samples that a training lacks because a rank is lost."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from thinwire.loop.core._loop import Loop
from thinwire.loop.dealing._on_demand import Desk, desks
from thinwire.methods.continuous.interface import averaging_of

_KEPT = 4096
"""Batches that are remembered. No method lets a rank's updates wait for nearly so many."""


class LeftOut:
    """Follows rank 0's training batches. A lost rank's samples are left out from its last step that
    has reached the common model, up to the first batch that the others have taken over.

    The count is an estimate: the ranks are at different steps, and under `continuous` a step
    arrives in fragments.

    Attributes:
        desk: hands out the steps, if they go by speed.
    """

    def __init__(self) -> None:
        self.desk: Desk | None = None
        self._count = 0
        self._local_step = self._in_local_step = self._step_samples = 0
        self._batches: deque[tuple[int, Sequence[int]]] = deque(maxlen=_KEPT)
        self._last_steps: dict[int, float] = {}

    @property
    def total(self) -> int:
        """The samples that were left out so far."""
        return self._count + (self.desk.num_left_out * self._step_samples if self.desk else 0)

    def on_dealt_batch(self, loop: Loop, samples: int) -> None:
        """A forward pass begins on a batch that any rank might have got."""
        self.desk = desks.get(loop)
        if self._local_step != loop.worker.steps:
            self._local_step, self._in_local_step = loop.worker.steps, 0
        self._in_local_step += samples
        self._step_samples = max(self._step_samples, self._in_local_step)

    def on_batch(self, loop: Loop, sizes: Sequence[int]) -> None:
        """A forward pass begins, with so many samples for each rank."""
        step = loop.steps + 1
        self._batches.append((step, sizes))
        self._count += sum(sizes[r] for r, last in list(self._last_steps.items()) if step > last)

    def on_lost(self, loop: Loop, ranks: Sequence[int]) -> int:
        """These ranks are lost. Returns their samples that are left out. Any thread calls."""
        count = 0
        for rank in ranks:
            last = self._last_steps[rank] = _last_step(loop, rank)
            count += sum(sizes[rank] for step, sizes in list(self._batches) if step > last)
            if self.desk is not None:
                count += self.desk.num_given_after(rank, last) * self._step_samples
        self._count += count
        return count


def _last_step(loop: Loop, rank: int) -> float:
    if loop.method.in_background:
        return averaging_of(loop.worker).averaged_step(rank)
    for server in loop.body.served:
        return server.committed_steps.get(rank, 0)
    return loop.steps

"""Times whole calls. They overlap, so only several together can be compared with one PC's."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from thinwire.share._dealing.timeline import EndedPass
from thinwire.share._pool.workload import Workload
from thinwire.share._script.devices import Moment


@dataclass
class _Round:
    start: Moment
    end: Moment
    work: float = 0.0
    count: int = 0


class Rounds:
    """A *round* is the calls that overlap: until a window's end, or until a joiner's next call.

    The way calls `begin` at a call that overlaps with others, `add` after each backward pass,
    `extend` once the script has waited for the gradients, and `end` before the next round.
    """

    def __init__(self, workload: Workload):
        self._workload = workload
        self._timeline = workload.pool.timeline
        self._round: _Round | None = None

    @property
    def is_open(self) -> bool:
        """Whether a round has begun and not ended."""
        return self._round is not None

    @property
    def count(self) -> int:
        """The number of the open round's calls that have had their backward pass."""
        return self._round.count if self._round else 0

    def begin(self, start: Moment) -> None:
        """Begin a round at this moment, unless one is open."""
        self._round = self._round or _Round(start, start)

    def add(self, work: float, device: torch.device) -> None:
        """Count a call in the open round."""
        assert self._round is not None
        self._round.work += work
        self._round.count += 1
        self.extend(device)

    def extend(self, device: torch.device) -> None:
        """Let any open round last until now."""
        if self._round is not None:
            self._round.end = self._timeline.moment(device)

    def end(self) -> None:
        """Give the open round to the timeline."""
        ended = self._round
        self._round = None
        if ended is None or not ended.count:
            return
        self._timeline.add(
            EndedPass(
                kind=self._workload.serial,
                work=ended.work,
                start=ended.start,
                end=ended.end,
                is_divided=True,
                is_checked=False,
                count=ended.count,
                pace=self._workload.present_pace,
                on_divided=self._workload.paces.append,
            )
        )

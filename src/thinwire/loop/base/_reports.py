"""The exchange of the reports in which the ranks tell each other their times."""

from __future__ import annotations

from typing import Generic, TypeVar

import msgspec

from thinwire.loop.base._control import Control

Report = TypeVar("Report")


class ReportExchange(Generic[Report]):
    """Each rank posts a report at one step, and reads all ranks' at a later one. So it waits only
    for a rank that is that far behind. The shares and `auto` each have an exchange, at steps that
    they plan themselves.

    Args:
        control: reaches the other ranks.
        name: differs for each exchange of an endpoint.
        kind: the class of the reports.

    Attributes:
        is_posted: whether this rank has posted a report, and has yet to read the others'.
        is_open: whether it still takes part.
    """

    def __init__(self, control: Control, name: str, kind: type[Report]):
        self.is_posted = False
        self.is_open = True
        self._gather = control.gather(name)
        self._size = control.comm.size
        self._kind = kind

    def post(self, report: Report) -> None:
        """Send this rank's report. Doesn't block."""
        self.is_posted = True
        self._gather.post(msgspec.to_builtins(report))

    def read(self) -> list[Report]:
        """All ranks' reports, by rank. If a rank has left or is lost, there are none, and the
        exchange ends. Blocks."""
        self.is_posted = False
        values = self._gather.wait()
        if len(values) < self._size:
            self.leave()
            return []
        return [msgspec.convert(value, self._kind) for value in values]

    def leave(self) -> None:
        """Post no further report. The other ranks learn of that when they next read."""
        if self.is_open:
            self.is_open = False
            self._gather.leave()

"""What the ranks of a real run report to rank 0 at the end, for its record."""

from __future__ import annotations

import msgspec

from thinwire.energy.ranks import Reading
from thinwire.loop.runtime.control import gather
from thinwire.report.record import Line, MeanLoss, Values
from thinwire.report.writer import RunWriter, Totals
from thinwire.wire.base import Comm


class RankResult(msgspec.Struct, kw_only=True):
    """One rank's report; that of a rank that has died is empty.

    Attributes:
        digest: of its parameters.
        received: bytes, for the estimate of its energy.
        interface: the name of its network interface, and the bytes sent and received there.
        values: what it has logged.
    """

    totals: Totals = msgspec.field(default_factory=Totals)
    digest: str = ""
    samples: int = 0
    received: int = 0
    interface: tuple[str, int, int] | None = None
    energy: Reading | None = None
    values: list[Values | MeanLoss] = []

    def collect(self, line: Line) -> None:
        """The sink of a `RunWriter` on a rank that has no record."""
        if isinstance(line, Values | MeanLoss):
            self.values.append(line)


def gather_results(comm: Comm, own: RankResult, record: RunWriter) -> list[RankResult]:
    """Every rank's result at rank 0, which blocks for them and records their logged values."""
    found = gather(comm, msgspec.to_builtins(own), "report")
    results = [msgspec.convert(each or {}, RankResult) for each in found]
    for result in results:
        for line in result.values:
            record.write(msgspec.structs.replace(line, run=record.run))
    return results

"""A server's counters at one moment, and their words for the terminal and the page."""

from __future__ import annotations

import math
from dataclasses import dataclass

from rich.console import Group
from rich.text import Text

from thinwire.report.record import Eval
from thinwire.report.table import Table
from thinwire.run.serve.roster import Member
from thinwire.units import format_size, format_time

COLUMNS = ("worker", "state", "samples/s", "commits", "staleness", "loss", "sent")


@dataclass(frozen=True, kw_only=True)
class Status:
    """What the live views show.

    Args:
        title: method and task.
        elapsed: seconds of training.
        samples: learnt from.
        total: samples of the whole run; 0 while they are unknown.
        commits: in the model.
        saved: of those, on the disk.
        lost: commits that restarts took out of the model and nobody has resent.
        dropped: commits that were far outside the others.
        sent: bytes, by the server.
        members: all workers so far.
        tested: the latest test.
        losses: (seconds, training loss).
        recent: lines of the log.
    """

    title: str
    elapsed: float
    samples: int
    total: int
    commits: int
    saved: int
    lost: int
    dropped: int
    sent: int
    members: list[Member]
    tested: Eval | None
    losses: list[tuple[float, float]]
    recent: list[str]

    @property
    def loss(self) -> float | None:
        """The connected workers' training loss, weighted by their speeds."""
        known = [(m.speed, m.loss) for m in self.members if m.present and m.loss is not None]
        whole = sum(speed for speed, _ in known)
        return sum(speed * loss for speed, loss in known) / whole if whole else None

    def facts(self) -> dict[str, str]:
        """The run as a whole, by label."""
        present = [member for member in self.members if member.present]
        percent = min(100, 100 * self.samples // (self.total or 1))
        facts = {
            "done": f"{percent}%" if self.total else f"{self.samples} samples",
            "time": format_time(self.elapsed),
            "workers": str(len(present)),
            "samples/s": f"{sum(member.speed for member in present):.1f}",
            "commits": f"{self.commits} ({self.saved} saved, {self.lost} lost)",
        }
        if self.dropped:
            facts["dropped"] = str(self.dropped)
        if self.tested is not None:
            facts["test loss"] = f"{self.tested.loss:.4g}"
        if self.tested is not None and math.isfinite(self.tested.accuracy):
            facts["accuracy"] = f"{self.tested.accuracy:.1%}"
        return facts

    def line(self) -> str:
        """`facts` in one line."""
        return ", ".join(f"{label} {value}" for label, value in self.facts().items())

    def rows(self) -> list[tuple[str, ...]]:
        """Cells under `COLUMNS`: the connected workers, then the five last heard of the others."""
        gone = sorted((m for m in self.members if not m.present), key=lambda m: -m.heard)
        return [
            (
                f"{member.number} {member.name}",
                "active" if member.present else "gone",
                f"{member.speed:.1f}" if member.present else "-",
                str(member.commits),
                f"{member.mean_staleness:.1f} (max {member.stalest})",
                "-" if member.loss is None else f"{member.loss:.4g}",
                format_size(member.sent),
            )
            for member in [m for m in self.members if m.present] + gone[:5]
        ]


def terminal_view(status: Status) -> Group:
    """The facts above a table of workers."""
    table = Table(*COLUMNS, rows=status.rows(), left=2)
    return Group(Text(status.title, style="bold"), Text(status.line()), table)

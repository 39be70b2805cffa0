"""What a shared run has done and saved: its closing line and its page."""

from __future__ import annotations

import itertools
import json
import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from thinwire._base.printing import printable
from thinwire.share import _time
from thinwire.units import format_size, format_time

_MAX_POINTS = 400
_MAX_NOTES = 200

_DISAGREEMENT = 0.1
"""From this part of the time alone, the closing line gives its range."""

_STRETCHES = 50


@dataclass
class _Point:
    """Some passes in a row. `loss` is their sum, and stays on its device until the end."""

    time: float
    parts: dict[str, float]
    passes: int
    loss: Any
    num_losses: int

    def add(self, later: _Point) -> _Point:
        self.time = later.time
        self.passes += later.passes
        self.num_losses += later.num_losses
        self.loss = self.loss + later.loss
        for name, part in later.parts.items():
            self.parts[name] = self.parts.get(name, 0.0) + part
        return self


class Journal:
    """The course of a run, in a bounded number of points.

    Attributes:
        devices: Each host's device, the first host's first.
        waited: The seconds before the start in which `--hosts` has waited.
        last: Each host's part of the last pass.
    """

    def __init__(self, first: str):
        self.began = _time.now()
        self.first = first
        self.devices = {first: ""}
        self.waited = 0.0
        self.last: dict[str, float] = {}
        self.notes: list[tuple[float, str]] = []
        self.points: list[_Point] = []
        self._stride = 1
        self._first_at = 0.0

    def add(self, works: Mapping[str, float], loss: Any) -> None:
        """Note a pass, with its loss as a tensor of one value, or None."""
        total = sum(works.values())
        self.last = {name: work / total for name, work in works.items()}
        has_loss = loss is not None
        now = _time.now() - self.began
        self._first_at = self._first_at or now
        point = _Point(now, dict(self.last), 1, loss if has_loss else 0.0, has_loss)
        if self.points and self.points[-1].passes < self._stride:
            self.points[-1].add(point)
            return
        if len(self.points) == _MAX_POINTS:
            self.points = list(map(_Point.add, self.points[::2], self.points[1::2]))
            self._stride *= 2
        self.points.append(point)

    def take_over(self, name: str) -> None:
        """The first host has repeated one of a joiner's whole calls, which was counted before."""
        for point in reversed(self.points):
            if point.parts.get(name, 0.0) >= 1:
                point.parts[name] -= 1
                point.parts[self.first] = point.parts.get(self.first, 0.0) + 1
                return

    def note(self, text: str) -> None:
        """Keep a line that was printed."""
        if len(self.notes) < _MAX_NOTES:
            self.notes.append((_time.now() - self.began, text))

    def parts(self) -> dict[str, float]:
        """Each host's part of all passes."""
        sums: dict[str, float] = defaultdict(float, dict.fromkeys(self.devices, 0.0))
        for name, part in itertools.chain.from_iterable(p.parts.items() for p in self.points):
            sums[name] += part
        return {name: part / (sum(sums.values()) or 1) for name, part in sums.items()}

    def stretches(self, count: int) -> tuple[list[float], dict[str, list[float]]]:
        """The times between at most so many stretches of the run, and each host's part of each."""
        size = math.ceil(len(self.points) / count)
        groups = [self.points[start : start + size] for start in range(0, len(self.points), size)]
        parts = {
            name: [
                sum(x.parts.get(name, 0.0) for x in group) / sum(x.passes for x in group)
                for group in groups
            ]
            for name in self.devices
        }
        return [self._first_at, *(group[-1].time for group in groups)], parts

    def describe_last(self) -> str:
        """Who has computed how much of the last pass."""
        return self.describe(self.last, "computes")

    def describe(self, parts: Mapping[str, float], verb: str) -> str:
        """Each host with its device and part."""
        return ", ".join(
            f"{name} ({self.devices[name]}) {verb} {100 * part:.0f} %"
            for name, part in parts.items()
        )


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """A run at its end.

    Args:
        seconds: From the command to the script's end.
        saved: The seconds that dividing has saved, less those of checks. None if that is unknown.
        traffic: The bytes that were exchanged, without the files.
        spread: How much less and more than `saved` the undivided steps also suggest.
        checks: The seconds that checks have taken on the first host, beside its real steps.
        program: The script's name.
        started: When the command was given.
    """

    journal: Journal
    seconds: float
    saved: float | None
    traffic: int
    spread: tuple[float, float] = (0.0, 0.0)
    checks: float = 0.0
    program: str = ""
    started: datetime | None = None

    @property
    def alone(self) -> float | None:
        """The seconds that the first host would have needed by itself."""
        return None if self.saved is None else self.seconds - self.journal.waited + self.saved

    @property
    def verdict(self) -> str:
        """The time taken beside the time alone."""
        journal = self.journal
        text = f"the run took {format_time(self.seconds)}"
        if journal.waited > 0.5:
            text += f", of which {format_time(journal.waited)} went into waiting for machines"
        if journal.parts()[journal.first] == 1:
            return f"{text}. No other machine had a part in it"
        if self.alone is None:
            return f"{text}. It was too short to time {journal.first} alone"
        text += f". {journal.first} alone would have needed about {format_time(self.alone)}"
        less, more = self.spread
        if less + more > _DISAGREEMENT * self.alone:
            low, high = (format_time(max(0.0, self.alone + x)) for x in (-less, more))
            text += f" ({low} to {high}, since its speed has varied)"
        if self.alone < 1.02 * self.seconds:
            return f"{text}, so sharing saved no time"
        return f"{text}, {self.alone / self.seconds:.2f}× as long"

    def write(self, folder: Path) -> Path:
        """Write the page, and its figures as JSON. Returns the page's path."""
        journal = self.journal
        figures = {
            "seconds": self.seconds,
            "seconds_alone": self.alone,
            "seconds_in_checks": self.checks,
            "seconds_waited": journal.waited,
            "bytes": self.traffic,
            "steps": sum(point.passes for point in journal.points),
            "devices": journal.devices,
            "parts": journal.parts(),
            "losses": self._losses(),
            "program": self.program,
            "started": self.started and self.started.isoformat(timespec="seconds"),
        }
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "share.json").write_text(json.dumps(figures), encoding="utf-8")
        (folder / "report.html").write_text(self._page(figures["steps"]), encoding="utf-8")
        return folder / "report.html"

    def _losses(self) -> list[tuple[float, float]]:
        means = [
            (p.time, float(p.loss) / p.num_losses) for p in self.journal.points if p.num_losses
        ]
        return [(seconds, loss) for seconds, loss in means if math.isfinite(loss)]

    def _page(self, steps: int) -> str:
        from thinwire.report import svg
        from thinwire.report.charts import Axis, chart_pair, loss_axis, stacked_pair
        from thinwire.report.curves import Curve
        from thinwire.report.pages import fill

        journal = self.journal
        clock = Axis(title="time since the command", high=self.seconds, words=format_time)
        loss_charts = []
        if losses := self._losses():
            loss = Curve.through("loss", losses)
            axis = loss_axis([loss.mean], None)
            loss_charts = chart_pair([loss], None, clock, axis, (300, 240), name="Training loss")
        edges, parts = journal.stretches(_STRETCHES)
        hosts = [journal.describe({name: x}, "computed") for name, x in journal.parts().items()]
        return fill(
            "share.html",
            verdict=f"T{self.verdict[1:]}.",
            program=printable(self.program, lines=False),
            facts={
                "started": self.started and f"{self.started:%Y-%m-%d %H:%M}",
                "steps": f"{steps:,}",
                "exchanged": format_size(self.traffic),
            },
            losses=loss_charts,
            shares=stacked_pair(edges, parts, clock, (280, 240), name="Each machine's part"),
            legend={host: svg.patch(style) for style, host in enumerate(hosts)},
            notes=[f"{format_time(seconds)}: {text}" for seconds, text in journal.notes],
        )

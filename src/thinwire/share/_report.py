"""What a shared run has done and saved: the figures of its summary and its page."""

from __future__ import annotations

import functools
import itertools
import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from thinwire.share import _time
from thinwire.share._record import SharedRun, Unshared

_MAX_POINTS = 400
_MAX_NOTES = 200
_MAX_QUEUED = 64

_STRETCHES = 50


@dataclass
class _Point:
    """Some passes in a row. `loss` is their sum, which a GPU keeps until the end."""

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
        evaluated: By host, its number of batches in the evaluations that were shared.
        evaluation_seconds: The time that those evaluations have taken.
        evaluation_saving: The seconds that the first host alone would have needed more for them.
    """

    def __init__(self, first: str):
        self.began = _time.now()
        self.first = first
        self.devices = {first: ""}
        self.waited = 0.0
        self.last: dict[str, float] = {}
        self.evaluated: dict[str, int] = {}
        self.evaluation_seconds = 0.0
        self.evaluation_saving = 0.0
        self.notes: list[tuple[float, str]] = []
        self._points: list[_Point] = []
        self._queued: list[tuple[float, float]] = []
        self._stride = 1
        self._first_at = 0.0

    @property
    def points(self) -> list[_Point]:
        """All passes so far."""
        self._enter_queued()
        return self._points

    def add(self, works: Mapping[str, float], loss: Any) -> None:
        """Note a pass, with its loss as a tensor of one value, or None."""
        self._enter_queued()
        total = sum(works.values())
        self.last = {name: work / total for name, work in works.items()}
        self._enter(_time.now(), dict(self.last), loss)

    def add_alone(self, loss: Any) -> None:
        """As `add`, for a pass that the first host has computed alone. It takes less time.

        A pass on the CPU empties the processor's caches, so its loss is entered with many others.
        """
        if type(loss) is not float:
            self._enter_queued()
            self._enter(_time.now(), {self.first: 1.0}, loss)
            return
        self._queued.append((_time.now(), loss))
        if len(self._queued) == _MAX_QUEUED:
            self._enter_queued()

    def _enter_queued(self) -> None:
        for moment, loss in self._queued:
            self._enter(moment, {self.first: 1.0}, loss)
        self._queued.clear()

    def _enter(self, moment: float, parts: dict[str, float], loss: Any) -> None:
        if getattr(loss, "is_cpu", False):
            # A small tensor that stays keeps glibc from using the large freed blocks beside it
            # again. With one from each step, the heap grows by gigabytes.
            loss = loss.item()
        has_loss = loss is not None
        seconds = moment - self.began
        self._first_at = self._first_at or seconds
        point = _Point(seconds, parts, 1, loss if has_loss else 0.0, has_loss)
        if self._points and self._points[-1].passes < self._stride:
            self._points[-1].add(point)
            return
        if len(self._points) == _MAX_POINTS:
            self._points = list(map(_Point.add, self._points[::2], self._points[1::2]))
            self._stride *= 2
        self._points.append(point)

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
        return ", ".join(
            f"{name} ({self.devices[name]}) computes {100 * part:.0f} %"
            for name, part in self.last.items()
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
        own: The part of `seconds` that thinwire's own start and end have taken.
        unshared: The time of the script's work that stays on the first host.
        program: The script's name.
        arguments: The script's, without any that may be a secret.
        started: When the command was given.
        step_states: The number of steps by what has become of them.
        error: What has ended the script, if anything was raised.
    """

    journal: Journal
    seconds: float
    saved: float | None
    traffic: int
    spread: tuple[float, float] = (0.0, 0.0)
    checks: float = 0.0
    own: float = 0.0
    unshared: Unshared = field(default_factory=Unshared)
    program: str = ""
    arguments: str = ""
    started: datetime | None = None
    step_states: Mapping[str, int] = field(default_factory=dict)
    error: object = None

    @functools.cached_property
    def record(self) -> SharedRun:
        """What is stored of the run."""
        journal = self.journal
        edges, stretches = journal.stretches(_STRETCHES)
        alone = None
        if self.saved is not None:
            saved = self.saved + journal.evaluation_saving
            alone = self.seconds - journal.waited - self.own + saved
        return SharedRun(
            seconds=self.seconds,
            seconds_alone=alone,
            seconds_in_checks=self.checks,
            seconds_in_thinwire=self.own,
            unshared=self.unshared,
            seconds_waited=journal.waited,
            bytes=self.traffic,
            steps=sum(point.passes for point in journal.points),
            devices=journal.devices,
            parts=journal.parts(),
            evaluated=dict(journal.evaluated),
            losses=self._losses(),
            program=self.program,
            started=self.started and self.started.isoformat(timespec="seconds"),
            arguments=self.arguments,
            ending=_ending(self.error),
            spread=self.spread,
            edges=edges,
            stretches=stretches,
            step_states=dict(self.step_states),
            notes=list(journal.notes),
        )

    @property
    def verdict(self) -> str:
        """See `SharedRun`."""
        return self.record.verdict

    def write(self, folder: Path) -> Path:
        """Write the page, and its figures as JSON. Returns the page's path."""
        return self.record.write(folder)

    def _losses(self) -> list[tuple[float, float]]:
        try:
            means = [
                (p.time, float(p.loss) / p.num_losses) for p in self.journal.points if p.num_losses
            ]
        except RuntimeError:  # a kernel has failed, and the GPU gives nothing back
            return []
        return [(seconds, loss) for seconds, loss in means if math.isfinite(loss)]


def _ending(error: object) -> str:
    """What a script has done that hasn't finished. An error's text may hold a secret."""
    if error is None or (isinstance(error, SystemExit) and not error.code):
        return ""
    # Lightning answers Ctrl-C with sys.exit(1).
    cause = error.__context__ if isinstance(error, SystemExit) else error
    if isinstance(cause, KeyboardInterrupt):
        return "was interrupted"
    if isinstance(error, SystemExit):
        return f"failed with exit code {int(error.code) if isinstance(error.code, int) else 1}"
    return f"failed with {type(error).__name__}"

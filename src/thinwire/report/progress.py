"""Progress displays: `RunView` of one real run, `LiveView` of a comparison.

Both are fed the lines of the record. On a terminal they draw a bar with figures below it. Elsewhere
(a pipe, a log file) they print a plain line every few seconds, and one at each run's end.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from rich.columns import Columns
from rich.console import Console, Group
from rich.progress_bar import ProgressBar
from rich.text import Text

from thinwire._base import pauses
from thinwire.report.record import End, Eval, Line, Run, Step
from thinwire.report.screen import Screen
from thinwire.report.table import Table, plain
from thinwire.report.words import accuracy_words, percent_words, size_words, time_words

_MARKS = {"waiting": "·", "running": "◌", "ok": "●", "failed": "✗", "interrupted": "–"}
_ASCII_MARKS = {"waiting": ".", "running": "o", "ok": "#", "failed": "x", "interrupted": "-"}

_WINDOW = 15.0
"""Seconds over which rates are taken."""

_TICK = 0.25
_MOST = 3

Progress: TypeAlias = tuple[int, int, Mapping[str, float]]
"""A step, bytes sent, seconds by phase."""


class _Reading(NamedTuple):
    """How far a real run was at a time: steps done, bytes sent, seconds by phase."""

    time: float
    step: int
    sent: int
    phases: Mapping[str, float]


class RunView:
    """A progress display of one real run, for the process of rank 0; a context manager.

    Args:
        label: the method.
        steps: of the whole run; None where nobody knows.
        step_samples: training samples of one step; 0 where nobody knows.
        whose: "" if those are the samples of all ranks, else whose they are.
        waiting: The text before the training begins.
        console: where to show; None is the error stream.
        interval: seconds between plain lines.
        clock: real seconds; replaced in tests.

    Attributes:
        step_samples: as given; to be set when it becomes known.
    """

    def __init__(
        self,
        label: str,
        steps: int | None,
        step_samples: int,
        *,
        whose: str = "",
        waiting: str = "connecting",
        console: Console | None = None,
        interval: float = 3.0,
        clock: Callable[[], float] = pauses.monotonic,
    ):
        self._label = label
        self._steps = steps
        self.step_samples = step_samples
        self._whose = f" ({whose})" if whose else ""
        self._screen = Screen(console, interval, clock)
        self._clock = clock
        self._gathered = waiting
        self._look: Callable[[], Progress] | None = None
        self._seen: deque[_Reading] = deque()
        self._loss = math.nan
        self._accuracy: float | None = None
        self._leave = threading.Event()
        self._thread = threading.Thread(target=self._run, name="thinwire-progress", daemon=True)

    def __enter__(self) -> RunView:
        self._screen.start(self.render)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._leave.set()
        self._thread.join()
        self._screen.stop()

    def _run(self) -> None:
        while not self._leave.wait(_TICK):
            self.tick()

    def gather(self, ranks: Sequence[int], size: int) -> None:
        """Ranks are being waited for.

        Args:
            ranks: that have come.
            size: how many there are to be.
        """
        absent = [str(rank) for rank in range(size) if rank not in ranks]
        # A long list helps nobody.
        more = f" and {len(absent) - 8} more" if len(absent) > 8 else ""
        wanting = f"; waiting for rank {', '.join(absent[:8])}{more}" if absent else ""
        self._gathered = f"{len(ranks)} of {size} ranks connected{wanting}"
        if self._screen.live is None and not absent:
            self._screen.print(self._gathered)

    def begin(self, look: Callable[[], Progress]) -> None:
        """The training begins.

        Args:
            look: the step that rank 0 is at, counted from 1, the bytes it has sent, and its seconds
                by phase; called from another thread.
        """
        self._seen.append(_Reading(self._clock(), 0, 0, {}))
        self._look = look

    def feed(self, line: Line) -> None:
        """Take note of a line of the record."""
        if isinstance(line, Step):
            self._loss = self._loss if math.isnan(line.loss) else line.loss
        elif isinstance(line, Eval):
            self._accuracy = line.accuracy
        elif isinstance(line, End):
            self._look = None
            if self._screen.live is None and (line.status != "ok" or self._steps is not None):
                self._screen.print(_ended(self._label, line, self._accuracy))

    def tell(self, text: str) -> None:
        """Show a line of its own."""
        self._screen.print(text)

    def tick(self) -> None:
        """Look how far the run is; elsewhere than on a terminal, tell when it is time to."""
        if self._look is not None:
            step, sent, phases = self._look()
            self._seen.append(_Reading(self._clock(), max(step - 1, 0), sent, phases))
            while self._seen[-1].time - self._seen[1].time > _WINDOW:
                self._seen.popleft()
        if self._screen.due:
            self._screen.print(self.text())

    @property
    def step(self) -> int:
        """Steps done."""
        return self._seen[-1].step if self._seen else 0

    @property
    def remaining(self) -> float | None:
        """Real seconds left at the present rate; None while that is a guess."""
        if self._steps is None:
            return None
        rate, _ = self._rates()
        return (self._steps - self.step) / rate if rate else None

    def _rates(self) -> tuple[float, float]:
        """Steps and bytes sent a second, over the window."""
        if len(self._seen) < 2:
            return 0.0, 0.0
        first, last = self._seen[0], self._seen[-1]
        if (span := last.time - first.time) <= 0:
            return 0.0, 0.0
        return (last.step - first.step) / span, (last.sent - first.sent) / span

    def _shares(self) -> list[str]:
        """The phases that rank 0 spent most of the window in, the largest first."""
        first, last = self._seen[0].phases, self._seen[-1].phases
        spent = {name: max(took - first.get(name, 0.0), 0.0) for name, took in last.items()}
        total = sum(spent.values())
        most = sorted(spent, key=lambda name: -spent[name])[:_MOST]
        shares = [(name, spent[name] / total) for name in most if total]
        return [f"{percent_words(share)} {name}" for name, share in shares if share >= 0.01]

    def text(self) -> str:
        """Everything in one line."""
        if not self._seen:
            return self._gathered
        of = "" if self._steps is None else f" of {self._steps}"
        told = [f"{self._label}: step {self.step}{of}"]
        if not math.isnan(self._loss):
            told.append(f"loss {self._loss:.3g}")
        if self._accuracy is not None:
            told.append(f"{accuracy_words(self._accuracy)} test accuracy")
        steps, sent = self._rates()
        rate = steps * (self.step_samples or 1)
        what = "samples/s" if self.step_samples else "steps/s"
        told.append(f"{rate:.{0 if rate >= 100 else 1}f} {what}{self._whose}")
        told.append(f"rank 0 sends {size_words(sent)}/s")
        if shares := self._shares():
            told.append(f"its time: {' + '.join(shares)}")
        if self.remaining is not None:
            told.append(_time_left(self.remaining))
        return ", ".join(told)

    def render(self) -> Group:
        """The display as it stands."""
        text = Text(plain(self.text(), self._screen.console))
        if not self._seen or self._steps is None:
            return Group(text)
        width = max(10, min(60, self._screen.console.width - 2))
        return Group(ProgressBar(total=self._steps, completed=self.step, width=width), text)


@dataclass
class _Seen:
    """One run as far as its lines have come."""

    start: Run
    status: str = "running"
    step: int = 0
    time: float = 0.0
    accuracy: float | None = None


class LiveView:
    """A progress display; use it as a context manager and feed it every line as it is written.

    Args:
        total_runs: how many runs are to come.
        console: where to show; None is the error stream, which leaves a pipe to the results.
        num_steps: label to the steps of one run, where known; else the steps of a method's first
            finished run stand for its next ones.
        labels: the methods to come, in their order, so that they are listed from the beginning.
        interval: seconds between plain lines.
        clock: real seconds; replaced in tests.
    """

    def __init__(
        self,
        total_runs: int,
        *,
        console: Console | None = None,
        num_steps: dict[str, int] | None = None,
        labels: Iterable[str] = (),
        interval: float = 5.0,
        clock: Callable[[], float] = pauses.monotonic,
    ):
        self._total = max(total_runs, 1)
        self._screen = Screen(console, interval, clock)
        self._steps = dict(num_steps or {})
        self._runs: dict[str, _Seen] = {}
        self._labels = list(dict.fromkeys(labels))
        self._clock = clock
        self._began = clock()

    def __enter__(self) -> LiveView:
        self._began = self._clock()
        self._screen.start(self.render)
        return self

    def __exit__(self, *_: object) -> None:
        self._screen.stop()

    @property
    def share(self) -> float:
        """How much of everything is done, 0..1."""
        done = sum(self._share_of(run) for run in self._seen())
        return min(done / self._total, 1.0)

    @property
    def remaining(self) -> float | None:
        """Real seconds left if things go on as so far; None while that is a guess."""
        elapsed = self._clock() - self._began
        if self.share < 0.02 or elapsed <= 0:
            return None
        return elapsed * (1 - self.share) / self.share

    def feed(self, line: Line) -> None:
        """Take note of one line of the record; shows it at once, or with the next refresh."""
        if isinstance(line, Run):
            self._runs[line.run] = _Seen(line)
            if line.label not in self._labels:
                self._labels.append(line.label)
        elif isinstance(line, Step | Eval | End):
            seen = self._runs.get(line.run)
            if seen is not None:
                self._note(seen, line)
        self._tell_plainly()

    def feed_all(self, lines: Iterable[Line]) -> None:
        """Take note of many lines; with none, only what is due by the clock is shown."""
        for line in lines:
            self.feed(line)
        self._tell_plainly()

    def _note(self, seen: _Seen, line: Step | Eval | End) -> None:
        seen.time = max(seen.time, line.time)
        if isinstance(line, End):
            seen.status = line.status
            seen.step = line.steps or seen.step
            if line.status == "ok":
                self._steps.setdefault(seen.start.label, seen.step)
            if self._screen.live is None:
                name = f"{seen.start.label}, seed {seen.start.seed}"
                self._screen.print(_ended(name, line, seen.accuracy, f" ({seen.start.mode})"))
        else:
            seen.step = max(seen.step, line.step)
            if isinstance(line, Eval):
                seen.accuracy = line.accuracy

    def _seen(self) -> list[_Seen]:
        """A copy: the display is drawn by a thread of its own while lines are fed."""
        return list(self._runs.values())

    def _share_of(self, run: _Seen) -> float:
        if run.status != "running":
            return 1.0
        steps = self._steps.get(run.start.label)
        return min(run.step / steps, 0.99) if steps else 0.0

    def _tell_plainly(self) -> None:
        if not self._screen.due:
            return
        running = [
            f"{run.start.label} seed {run.start.seed} step {run.step} "
            f"{accuracy_words(run.accuracy)}"
            for run in self._seen()
            if run.status == "running"
        ]
        self._screen.print(f"{self._headline()}; {', '.join(running) or 'nothing running'}")

    def _headline(self) -> str:
        ended = sum(run.status != "running" for run in self._seen())
        left = self.remaining
        about = "" if left is None else f", {_time_left(left)}"
        return f"{ended} of {self._total} runs, {self.share * 100:.0f} %{about}"

    def render(self) -> Group:
        """The display as it stands."""
        width = max(10, min(40, self._screen.console.width - 44))
        bar = ProgressBar(total=1.0, completed=self.share, width=width)
        rows = map(self._row, self._labels)
        table = Table("method", "seeds", "step", "test accuracy", "clock", rows=rows, left=2)
        return Group(Columns([bar, Text(plain(self._headline(), self._screen.console))]), table)

    def _row(self, label: str) -> list[Text]:
        runs = [run for run in self._seen() if run.start.label == label]
        runs.sort(key=lambda run: run.start.seed)
        per_label = max(round(self._total / max(len(self._labels), 1)), len(runs))
        unicode = plain("●", self._screen.console) == "●"
        marks = _MARKS if unicode else _ASCII_MARKS
        dots = Text()
        for run in runs:
            style = {"ok": "green", "failed": "red"}.get(run.status, "cyan")
            dots.append(marks.get(run.status, "?"), style)
        dots.append(marks["waiting"] * (per_label - len(runs)), "dim")
        # What runs now is shown; once all have ended, the last of them.
        now = next((run for run in runs if run.status == "running"), runs[-1] if runs else None)
        if now is None:
            return [Text(label, "dim"), dots, Text(""), Text(""), Text("")]
        steps = self._steps.get(label)
        # A fast worker of an asynchronous method takes more steps than the mean.
        has_end = steps and now.status == "running" and now.step <= steps
        step = f"{now.step}/{steps}" if has_end else str(now.step)
        busy = "bold" if now.status == "running" else ""
        cells = [step, accuracy_words(now.accuracy), time_words(now.time)]
        return [Text(label, busy), dots, *(Text(cell, busy) for cell in cells)]


def _ended(name: str, end: End, accuracy: float | None, mode: str = "") -> str:
    if end.status != "ok":
        return f"{name}: {end.status}{': ' if end.error else ''}{end.error}"
    return (
        f"{name}: {accuracy_words(accuracy)} test accuracy after {time_words(end.time)}{mode}; "
        f"took {time_words(end.wall)}"
    )


def _time_left(seconds: float) -> str:
    return f"about {time_words(max(round(seconds), 1))} left"

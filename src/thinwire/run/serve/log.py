"""A server's log and run record. A restarted server continues the same run in the same record."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path

from thinwire.report.heading import header
from thinwire.report.reader import read_record
from thinwire.report.record import Eval, Line, Run
from thinwire.report.recorder import Recorder, TrainingRecorder
from thinwire.report.writer import RunWriter, Totals
from thinwire.run.serve.job import AbstractSetup
from thinwire.run.serve.status import Status
from thinwire.run.settings import MethodSpec

MAX_REFUSALS = 60
"""Lines a minute about connections that never joined."""

_MAX_NOTES = 200
"""In the record, for each start of the server."""


class RunLog:
    """Holds the lock on the run folder. Any thread may call its methods.

    Args:
        folder: the run folder.
        setup: the job.
        say: prints a line.

    Attributes:
        elapsed: seconds of training before this start.
        clock: gives the seconds of training.
        losses: the training loss so far, as (seconds, loss).
        last_eval: the latest test.
        recent: the latest lines.
    """

    def __init__(self, folder: Path, setup: AbstractSetup, say: Callable[[str], None]):
        self.label = MethodSpec(name=setup.job.method, settings=setup.job.settings).label
        self.elapsed = 0.0
        self.clock: Callable[[], float] = lambda: self.elapsed
        self.losses: list[tuple[float, float]] = []
        self.last_eval: Eval | None = None
        self.recent: deque[str] = deque(maxlen=12)
        self._setup, self._say = setup, say
        self._record = RunWriter(f"{self.label}/{setup.job.seed}", self._write)
        self._lock = threading.RLock()
        self._notes = self._refusals = 0
        self._minute = -math.inf
        self._recorder = TrainingRecorder(Recorder(folder))

    def begin(self) -> None:
        """Write the record's first lines, or read where it has got to."""
        job, path = self._setup.job, self._recorder.path
        runs = read_record(path).runs if path.stat().st_size else []
        self._write(header({"verb": "serve", "task": job.task, "methods": [self.label]}, ""))
        if runs:
            (run,) = runs
            self.losses = [(step.time, step.loss) for step in run.steps]
            self.last_eval = run.evals[-1] if run.evals else None
            self.elapsed = max([0.0, *(line.time for line in (*run.steps, *run.evals, *run.notes))])
            return
        self._write(
            Run(
                run=self._record.run,
                label=self.label,
                method=job.method,
                seed=job.seed,
                mode="real",
                settings={"method": job.settings, "train": job.train},
                nodes=["workers"],
                num_params=self._setup.params.numel(),
            )
        )

    def say(self, text: str) -> None:
        """Print a line and show it on the page."""
        self.recent.append(line := f"{time.strftime('%H:%M:%S')} {text}")
        self._say(line)

    def note(self, text: str, *, always: bool = False) -> None:
        """As `say`, and put it into the record unless that has many notes already."""
        self.say(text)
        self._notes += 1
        if always or self._notes <= _MAX_NOTES:
            self._record.note(self.clock(), text)

    def refusal(self, text: str) -> None:
        """As `say`, at a limited rate: anybody who reaches the port can cause these."""
        with self._lock:
            if time.monotonic() - self._minute > 60:
                self._minute, self._refusals = time.monotonic(), 0
            self._refusals = count = self._refusals + 1
        if count <= MAX_REFUSALS:
            last = "; further refusals in this minute are not shown"
            self.say(text + (last if count == MAX_REFUSALS else ""))

    def step(self, status: Status, values: Mapping[str, float]) -> None:
        """Record the workers' training loss, and the rule's numbers."""
        if (loss := status.loss) is not None:
            step, at = status.samples // self._setup.plan.global_batch, status.elapsed
            self.losses.append((at, loss))
            self._record.step(step, at, loss, values={**values})

    def tested(self, status: Status, accuracy: float, loss: float) -> None:
        """Record a test of the model as it was at that status."""
        self.last_eval = self._record.evaluation(
            step=status.samples // self._setup.plan.global_batch,
            time=status.elapsed,
            samples=status.samples,
            sent=status.sent,
            accuracy=float(accuracy),
            loss=float(loss),
        )

    def end(self, status: Status, error: BaseException | None = None) -> None:
        """Record the end of the run."""
        members = status.members
        workers = [
            Totals(
                sent=each.sent,
                messages=each.commits,
                waited=each.waited,
                computed=each.computed,
                phases={"compute": each.computed, "wait": each.waited},
                steps=each.samples // self._setup.plan.global_batch,
            )
            for each in members
        ]
        self._record.end(
            status.elapsed,
            workers,
            error,
            wall=status.elapsed,
            steps=max((each.steps for each in workers), default=0),
            samples=status.samples,
            server_sent=status.sent,
            nodes=[each.name for each in members],
            commits=[each.commits for each in members],
            staleness=[each.mean_staleness for each in members],
            stalest=[each.stalest for each in members],
        )

    def close(self) -> None:
        """Release the folder."""
        self._recorder.close()

    def _write(self, line: Line) -> None:
        with self._lock:
            self._recorder.write(line)

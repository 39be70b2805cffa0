"""Builds the lines of one run for its record, wherever the run takes place."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from thinwire.errors import DeadlineError, DeadlockError, PeerDiedError, WorkerFailedError
from thinwire.report.activity import activity_lines
from thinwire.report.record import End, Eval, Header, Line, MeanLoss, Note, Run, Span, Step, Values
from thinwire.report.recorder import Recorder, TrainingRecorder
from thinwire.wire.meter import Meter

MAX_SPANS = 6000
"""Timeline spans of one run: enough to see the steps, few enough to draw."""

_MAX_VALUES = 200
"""`Values` lines of one endpoint after which only every second is written, and so on."""


class Totals(msgspec.Struct, kw_only=True):
    """One worker's counters at the end of a run; `End` explains them."""

    sent: int = 0
    messages: int = 0
    waited: float = 0.0
    computed: float = 0.0
    phases: dict[str, float] = {}
    steps: int = 0

    @staticmethod
    def of(meter: Meter, steps: int = 0) -> Totals:
        """What a meter has counted so far."""
        return Totals(
            sent=meter.sent,
            messages=meter.messages_sent,
            waited=meter.waited,
            computed=meter.computed,
            phases=meter.phases.seconds(),
            steps=steps,
        )


def columns(workers: Sequence[Totals]) -> dict[str, Any]:
    """The per-worker fields of an `End` line. Phases and steps that nobody counted stay empty."""
    found = {key: [getattr(each, key) for each in workers] for key in Totals.__struct_fields__}
    found["own_steps"] = found.pop("steps")
    return found | {key: [] for key in ("phases", "own_steps") if not any(found[key])}


class RunWriter:
    """Passes one run's lines to sinks, such as a record file and a display.

    Args:
        run: the run's id in the record.
        sinks: called with each line; more may be appended to the attribute.

    >>> lines = []
    >>> RunWriter("ssgd/0", lines.append).end(2.0, [Totals(sent=8)], KeyboardInterrupt()).status
    'interrupted'
    """

    def __init__(self, run: str, *sinks: Callable[[Line], None]):
        self.run = run
        self.sinks = list(sinks)
        self._file: TrainingRecorder | None = None
        self._counts: dict[int, int] = {}

    @staticmethod
    def open(
        folder: str | os.PathLike[str], header: Header, start: Run | str, part: int | None = None
    ) -> RunWriter:
        """Write to a run folder until `close`. After the first lines, a failed write only warns.

        Args:
            folder: made if missing.
            header: the first line.
            start: the second line, or the id of a run in the record that is continued.
            part: see `Recorder`.
        """
        with contextlib.ExitStack() as stack:
            recorder = stack.enter_context(Recorder(folder, part))
            recorder.write_many([header] if isinstance(start, str) else [header, start])
            stack.pop_all()
        writer = RunWriter(start if isinstance(start, str) else start.run)
        writer._file = TrainingRecorder(recorder)
        return writer

    def close(self) -> None:
        """Release the file of `open`."""
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def write(self, line: Line) -> None:
        """Pass on any line."""
        if self._file is not None:
            self._file.write(line)
        for sink in self.sinks:
            sink(line)

    def step(self, step: int, time: float, loss: float, **fields: Any) -> None:
        """Write rank 0's training loss, with further fields of `Step`."""
        self.write(Step(run=self.run, rank=0, step=step, time=time, loss=loss, **fields))

    def mean_loss(self, rank: int, step: int, samples: float, loss: float, local: bool) -> None:
        """Write a rank's training loss over a stretch of steps."""
        self.write(
            MeanLoss(run=self.run, rank=rank, step=step, samples=samples, loss=loss, local=local)
        )

    def evaluation(self, step: int, time: float, **fields: Any) -> Eval:
        """Write a test result, with the other fields of `Eval`."""
        self.write(line := Eval(run=self.run, step=step, time=time, **fields))
        return line

    def values(self, rank: int, step: int, time: float, values: Mapping[str, float]) -> None:
        """Write what a method logged on an endpoint, thinned out as the run gets longer."""
        count = self._counts[rank] = self._counts.get(rank, 0) + 1
        if count % (1 << ((count - 1) // _MAX_VALUES).bit_length()) == 0:
            self.write(Values(run=self.run, rank=rank, step=step, time=time, values=dict(values)))

    def note(self, time: float, text: str) -> None:
        """Write something that the reader should know."""
        self.write(Note(run=self.run, time=time, text=text))

    def timeline(self, spans: Sequence[tuple[int, str, int, int, int, int]], size: int) -> None:
        """Write the virtual cluster's first spans, and the activity of its `size` workers."""
        for rank, what, start, end, peer, nbytes in spans[:MAX_SPANS]:
            times = {"start": start / 1e9, "end": end / 1e9}
            self.write(Span(run=self.run, rank=rank, what=what, peer=peer, nbytes=nbytes, **times))
        for line in activity_lines(self.run, spans, size):
            self.write(line)

    def end(
        self,
        time: float,
        workers: Sequence[Totals] = (),
        error: BaseException | None = None,
        rank: int = -1,
        **fields: Any,
    ) -> End:
        """Write the last line.

        Args:
            time: seconds on the run's clock.
            workers: those that are known, by rank.
            error: an `Exception` marks the run as failed, anything else as interrupted.
            rank: where it failed, unless the error says so itself.
            fields: further fields of `End`.
        """
        end = End(run=self.run, status="ok", time=time, **(columns(workers) | fields))
        if isinstance(error, Exception):
            end.status, end.error = "failed", str(error) or type(error).__name__
            if isinstance(error, PeerDiedError | WorkerFailedError):
                end.failed_rank = error.rank
            elif not isinstance(error, DeadlineError | DeadlockError):
                end.failed_rank = rank
        elif error is not None:
            end.status, end.error = "interrupted", str(error)
        self.write(end)
        return end

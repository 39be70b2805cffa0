"""What was predicted before a run beside what was measured in it."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from thinwire.report.reader import Record, RunRecord
from thinwire.report.record import End
from thinwire.report.table import Table
from thinwire.report.words import percent_words, time_words
from thinwire.units import format_size

_BEGINNING = 0.1
"""Part of a run's steps."""


@dataclass(frozen=True, kw_only=True)
class Held:
    """One figure of a run: seconds, bytes, or a share of 0..1."""

    run: str
    what: str
    predicted: float
    measured: float

    @property
    def error(self) -> float | None:
        """Of times and bytes relative to what was measured, positive where too much was predicted;
        of shares the difference. None where nothing was measured to compare with."""
        if self.what == "waiting":
            return self.predicted - self.measured
        return self.predicted / self.measured - 1 if self.measured else None


def held(record: Record) -> list[Held]:
    """Every predicted figure of the runs that ended well."""
    return [each for run in record.runs for each in _of(run)]


def _of(run: RunRecord) -> list[Held]:
    end, told = run.end, run.start.predicted
    if end is None or end.status != "ok" or not end.steps or not end.sent or not told:
        return []
    # Everybody waits while a model is tested, and a prediction knows of no test.
    own = [phases.get("evaluate", 0.0) for phases in end.phases]
    testing = max(own, default=0.0)
    step_time, computing = _by_step(run, end, testing)
    measured = {
        "step_time": step_time,
        **({"computing": computing} if computing else {}),
        "bytes_per_step": (sum(end.sent) + end.server_sent) / len(end.sent) / end.steps,
    }
    spent = [sum(phases.values()) - phases.get("evaluate", 0.0) for phases in end.phases]
    if spent and all(seconds > 0 for seconds in spent):
        # The others' waits for the one that tests are not the method's.
        waits = [max(0.0, p.get("wait", 0.0) - (testing - t))
                 for p, t in zip(end.phases, own, strict=True)]  # fmt: skip
        length = end.time - testing
        measured["waiting"] = sum(waits) / len(waits) / length if length > 0 else 0.0
    return [
        Held(run=run.start.run, what=what, predicted=told[what], measured=value)
        for what, value in measured.items()
        if what in told
    ]


def _by_step(run: RunRecord, end: End, testing: float) -> tuple[float, float]:
    """Seconds of a step, and of rank 0's forward and backward in it, 0 if unknown; without the
    beginning, in which kernels are compiled and memory is touched first."""
    lines = [line for line in run.steps if line.rank == 0 and line.step > _BEGINNING * end.steps]
    if len(lines) < 2:
        return (end.time - testing) / end.steps, 0.0
    first, last = lines[0], lines[-1]
    between = [first.step <= line.step < last.step for line in run.evals]
    tests = testing * sum(between) / len(between) if between else 0.0
    steps = last.step - first.step
    return (last.time - first.time - tests) / steps, (last.computed - first.computed) / steps


def predicted_rows(record: Record) -> list[dict[str, Any]]:
    """The same as plain data."""
    return [{**asdict(each), "error": each.error} for each in held(record)]


_SHOWN = {
    "step_time": ("a step", time_words),
    "computing": ("of that, computing", time_words),
    "bytes_per_step": ("sent", format_size),
    "waiting": ("waiting", percent_words),
}


def predicted_table(record: Record) -> Table | None:
    """Predicted beside measured, with the error; None if no finished run was predicted."""
    rows = []
    for each in held(record):
        name, words = _SHOWN[each.what]
        rows.append((each.run, name, words(each.predicted), words(each.measured), _error(each)))
    return Table("run", "", "predicted", "measured", "error", rows=rows, left=2) if rows else None


def _error(each: Held) -> str:
    if each.error is None:
        return "–"
    unit = " points" if each.what == "waiting" else " %"
    return f"{100 * each.error:+.1f}{unit}"

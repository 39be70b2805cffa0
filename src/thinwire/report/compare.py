"""From a record to one row per method: what it reached, when, and at what cost.

The rules, the same on every surface:

* A run reaches an accuracy at its first evaluation at or above it. A loss, which falls smoothly, is
  interpolated between that evaluation and the one before.
* A method has a time to the target only if every finished seed reached it. One miss makes it a
  miss, shown with its count and never averaged away.
* A failed run is an outcome and counts as a miss. An interrupted run is none: it is left out of
  every number, and said so.
* A speed-up is the median time of the baseline over the median time of the method; its spread is
  that of the ratios seed by seed.
* A method that ends clearly worse than the target did not keep it: the table shows its time, but
  it is not ranked.
* A tie: the seeds' ranges overlap, or the medians differ by at most 2 %.
* Of the methods that no other clearly beats, the simplest is chosen: one machine, then plain DDP,
  then the soonest.
* A training loss is noisy, so with one seed two methods also tie if noise could swap their order.
  Such a tie with a baseline gives no choice, and neither does a lead by local steps, which can
  flatter a training loss.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace

from thinwire._base.phases import PHASES
from thinwire.report.reader import Record, RunRecord
from thinwire.report.record import End, waits_of
from thinwire.report.target import (
    DEFAULT_TARGET,
    Target,
    accuracies_of,
    loss_metric,
    losses_of,
    target_of,
)
from thinwire.report.training_loss import has_local_steps, shares_noise

BASELINES = ("ddp", "ssgd", "alone")
"""Plain DDP, the same without overlap, and the fastest machine by itself."""

_TIE = 0.02


@dataclass(frozen=True, kw_only=True)
class Spread:
    """A value over seeds: mean, sample standard deviation (0 for one seed), median and range."""

    mean: float
    deviation: float
    median: float
    low: float
    high: float
    count: int

    @staticmethod
    def of(values: Sequence[float]) -> Spread | None:
        """None for no values."""
        if not values:
            return None
        return Spread(
            mean=statistics.fmean(values),
            deviation=statistics.stdev(values) if len(values) > 1 else 0.0,
            median=statistics.median(values),
            low=min(values),
            high=max(values),
            count=len(values),
        )


@dataclass(frozen=True, kw_only=True)
class MethodSummary:
    """One row of the comparison.

    Attributes:
        seeds: the finished seeds, failed ones among them, in the order of `times`.
        goal: the target accuracy or loss.
        kept: whether it ended near the target, or better.
        final_loss: test loss, or training loss in a record without one.
        final, best: test accuracy over the seeds that ended well.
        times: per finished seed seconds to the target, None for a miss.
        time: over seeds, only if none missed.
        speedup: over each baseline label, only if both have a time.
        step_bytes: bytes sent per worker and step; servers' bytes are shared out over the workers.
        waiting: share of the workers' time spent waiting, 0..1.
        energy: joules of the whole run, all nodes.
        energy_source: "measured", "estimated" (a real run, by stated powers) or "simulated";
            where seeds differ, `energy` is of the first of these alone. Empty without joules.
        duration: seconds of the whole run on its own clock; `wall`: of this machine's.
        phases: seconds of a step by phase, mean over workers and seeds; empty where not recorded.
        loss_noise: by how much chance may have moved a single seed's final training loss.
        time_range: the times to the target that this noise allows; None without such a loss.
        twins: the labels of the runs with the same samples, against which noise cancels.
        may_flatter: whether its loss is a training loss of local steps.
    """

    label: str
    method: str
    num_workers: int
    seeds: tuple[int, ...]
    failed: tuple[int, ...]
    interrupted: tuple[int, ...]
    goal: float | None
    final: Spread | None
    best: Spread | None
    times: tuple[float | None, ...]
    time: Spread | None
    speedup: dict[str, Spread]
    step_bytes: Spread | None
    waiting: Spread | None
    energy: Spread | None
    duration: Spread | None
    wall: Spread | None
    phases: dict[str, float]
    energy_source: str = ""
    final_loss: Spread | None = None
    kept: bool = True
    loss_noise: float = 0.0
    time_range: tuple[float, float] | None = None
    twins: tuple[str, ...] = ()
    may_flatter: bool = False

    @property
    def hits(self) -> int:
        """How many finished seeds reached the target."""
        return sum(time is not None for time in self.times)

    def ties(self, other: MethodSummary) -> bool:
        """Whether both reached the target, at times too close to call."""
        if self.time is None or other.time is None:
            return False
        return tied(self.time, other.time) or self.is_within_noise(other)

    def is_within_noise(self, other: MethodSummary) -> bool:
        """Whether the noise of the training loss leaves open which was sooner at the target."""
        own, others = self.time_range, other.time_range
        if own is None or others is None or other.label in (self.label, *self.twins):
            return False
        return own[0] < others[1] and others[0] < own[1]


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """Every row, the target, and the labels of the baselines that are in the record.

    `baselines` maps those of `BASELINES` to the labels that stand for them. `asked` is the target
    as given, which is known also where what it is relative to is not. `outcome` is the closing line
    of a record that holds one training of a script.
    """

    target: Target | None
    asked: str
    rows: tuple[MethodSummary, ...]
    baselines: dict[str, str]
    mode: str
    outcome: str = ""

    def row(self, label: str) -> MethodSummary:
        """The row of a label that is in the record."""
        return next(row for row in self.rows if row.label == label)

    @property
    def dense(self) -> str:
        """The baseline that stands for data parallelism: "ddp", or "ssgd" where that is missing."""
        return "ssgd" if "ssgd" in self.baselines and "ddp" not in self.baselines else "ddp"

    @property
    def ranked(self) -> list[MethodSummary]:
        """The rows that reached the target and kept it, soonest first."""
        rows = [row for row in self.rows if row.time is not None and row.kept]
        return sorted(rows, key=lambda row: row.time.median if row.time else math.inf)

    @property
    def leaders(self) -> list[MethodSummary]:
        """The ranked rows that are tied with every sooner one, and those between them. A baseline
        must be tied itself, because it would be recommended."""
        ranked = self.ranked
        tie = [i for i, row in enumerate(ranked) if all(map(row.ties, ranked[:i]))]
        upto = enumerate(ranked[: max(tie, default=0) + 1])
        return [row for i, row in upto if i in tie or row.label not in self.baselines.values()]

    @property
    def favourite(self) -> MethodSummary | None:
        """The simplest of the leaders, or the soonest; None if no row is ranked."""
        leaders = {row.label: row for row in self.leaders}
        others = sorted(leaders, key=lambda label: leaders[label].may_flatter)
        order = [self.baselines.get("alone"), self.baselines.get(self.dense), *others]
        return next((leaders[label] for label in order if label in leaders), None)

    @property
    def undecided(self) -> list[MethodSummary]:
        """The rows that noise doesn't tell from the favourite, where that matters to the choice:
        between two methods that both beat a baseline, it doesn't."""
        favourite, baselines = self.favourite, self.baselines.values()
        if favourite is None:
            return []
        rivals = [row for row in self.rows if row.kept or row.time is None]
        rivals = [row for row in rivals if favourite.is_within_noise(row)]
        if not baselines or favourite.label in baselines:
            return rivals
        return [row for row in rivals if row.label in baselines]

    @property
    def chosen(self) -> MethodSummary | None:
        """The row that the verdict recommends; None if none is ranked, or the lead is in doubt."""
        favourite = self.favourite
        if favourite is None or self.undecided or (favourite.may_flatter and len(self.rows) > 1):
            return None
        return favourite

    @property
    def by_loss(self) -> bool:
        """Whether the target is a loss."""
        return self.target is not None and self.target.metric != "accuracy"


def tied(first: Spread, second: Spread) -> bool:
    """Whether two values over seeds are too close to call: ranges overlap, or within 2 %."""
    if first.low <= second.high and second.low <= first.high:
        return True
    larger = max(abs(first.median), abs(second.median))
    return abs(first.median - second.median) <= _TIE * larger


def _recorded_target(record: Record) -> str | float | None:
    """The header of a script's own run has its method's settings, where a `target` is ADSP's."""
    settings = record.header.settings
    return None if settings.get("verb") == "script" else settings.get("target")


def compare(record: Record, target: str | float | None = None) -> Comparison:
    """One row per method.

    Args:
        record: as read.
        target: as `parse_target` takes it; None takes the record's `settings["target"]`, or 97%.

    Raises:
        InputError: a target that cannot be read.
    """
    groups = {label: record.of(label) for label in record.labels}
    asked = _recorded_target(record) if target is None else target
    text = DEFAULT_TARGET if asked is None else str(asked)
    goal, metric = target_of(record, text), loss_metric(record)
    rows = {label: _row(label, runs, goal, metric) for label, runs in groups.items()}
    singles = {label: runs[0] for label, runs in groups.items() if rows[label].time_range}
    for label, run in singles.items():
        twins = tuple(name for name, other in singles.items() if shares_noise(run, other))
        rows[label] = replace(rows[label], twins=twins)
    baselines = {
        base: found for base in BASELINES if (found := _baseline(base, groups)) is not None
    }
    for row in rows.values():
        for base, label in baselines.items():
            speedup = _speedup(rows[label], row)
            if speedup is not None:
                row.speedup[base] = speedup
    outcomes = [run.end.outcome for run in record.runs if run.end and run.end.outcome]
    modes = dict.fromkeys(run.start.mode for run in record.runs)
    return Comparison(
        target=goal,
        asked=text,
        rows=tuple(rows.values()),
        baselines=baselines,
        mode=" and ".join(modes),
        outcome=outcomes[0] if len(outcomes) == 1 and target is None else "",
    )


def _baseline(base: str, groups: dict[str, list[RunRecord]]) -> str | None:
    if base in groups:
        return base
    return next((label for label, runs in groups.items() if runs[0].start.method == base), None)


def time_to(run: RunRecord, target: Target | None) -> float | None:
    """Seconds until a run that ended well reached the target; None if it didn't."""
    if target is None or run.status != "ok":
        return None
    crossing = target.crossing(run)
    return None if crossing is None else crossing[1]


def _row(label: str, runs: list[RunRecord], target: Target | None, metric: str) -> MethodSummary:
    finished = [run for run in runs if run.status in ("ok", "failed")]
    good = [run for run in runs if run.status == "ok"]
    accuracies = [values for run in good if (values := accuracies_of(run))]
    losses = [found for run in good if (found := losses_of(run, metric))]
    diverged = any(found.diverged for found in losses)
    # A script's own run has costs, but no accuracy in its record.
    ended = [run.end for run in good if run.end is not None]
    times = tuple(time_to(run, target) for run in finished)
    hits = [time for time in times if time is not None]
    energy, energy_source = _energy([end for end in ended if end.joules])
    is_by_loss = target is None or target.metric != "accuracy"
    is_single = len(finished) == len(losses) == 1
    return MethodSummary(
        label=label,
        method=runs[0].start.method,
        num_workers=len(runs[0].start.nodes),
        seeds=tuple(run.start.seed for run in finished),
        failed=tuple(run.start.seed for run in runs if run.status == "failed"),
        interrupted=tuple(run.start.seed for run in runs if run not in finished),
        goal=target.value if target else None,
        kept=target is None or target.kept_by(good),
        final=Spread.of([values[-1] for values in accuracies]),
        best=Spread.of([max(values) for values in accuracies]),
        final_loss=None if diverged else Spread.of([found.values[-1] for found in losses]),
        loss_noise=losses[0].noise if is_single else 0.0,
        time_range=target.crossing_range(good[0]) if target and is_single else None,
        may_flatter=metric == "loss" and is_by_loss and any(map(has_local_steps, good)),
        times=times,
        time=Spread.of(hits) if hits and len(hits) == len(times) else None,
        speedup={},
        step_bytes=Spread.of(
            [
                (sum(end.sent) + end.server_sent) / (len(end.sent) * end.steps)
                for end in ended
                if end.sent and end.steps
            ]
        ),
        waiting=Spread.of(
            [
                sum(waited for waited, _ in workers) / whole
                for workers in map(waits_of, ended)
                if (whole := sum(seconds for _, seconds in workers)) > 0
            ]
        ),
        energy=energy,
        energy_source=energy_source,
        duration=Spread.of([end.time for end in ended]),
        wall=Spread.of([end.wall for end in ended if end.wall > 0]),
        phases=_phases([end for end in ended if end.phases and end.steps]),
    )


def _energy(ends: Sequence[End]) -> tuple[Spread | None, str]:
    for source in ("measured", "estimated", ""):
        if joules := [sum(end.joules) for end in ends if end.energy_source == source]:
            return Spread.of(joules), source or "simulated"
    return None, ""


def _phases(ends: Sequence[End]) -> dict[str, float]:
    """Seconds of a step by phase, in their order."""
    workers = [(worker, end.steps) for end in ends for worker in end.phases]
    return {
        name: statistics.fmean(each.get(name, 0.0) / steps for each, steps in workers)
        for name in PHASES
        if any(name in each for each, _ in workers)
    }


def _speedup(base: MethodSummary, row: MethodSummary) -> Spread | None:
    if base.time is None or row.time is None or row.time.median <= 0:
        return None
    of_base = dict(zip(base.seeds, base.times, strict=True))
    ratios = [
        reference / time
        for seed, time in zip(row.seeds, row.times, strict=True)
        if time and (reference := of_base.get(seed))
    ]
    ratio = base.time.median / row.time.median
    seedwise = Spread.of(ratios or [ratio])
    assert seedwise is not None
    low, high = min(seedwise.low, ratio), max(seedwise.high, ratio)
    return replace(seedwise, median=ratio, low=low, high=high, count=len(ratios))

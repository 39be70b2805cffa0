"""What runs are timed to: a test accuracy or a loss, as given or relative to a method."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

import numpy as np

from thinwire.errors import InputError, nearest
from thinwire.report.reader import Record, RunRecord
from thinwire.report.training_loss import running_mean, standard_error, training_loss
from thinwire.report.words import METRIC_NAMES, accuracy_words, loss_words

DEFAULT_TARGET = "97%"

_ACCURACY_SLACK = 0.01
_LOSS_SLACK = 0.02
"""Of the way from a run's first loss to the target."""

_WINDOW = 0.1
"""Share of a run's training losses that are averaged, so that one easy batch reaches no target."""

_ERRORS = 2.0
"""The noise of a training loss is so many standard errors."""

_ROUNDING = 1e-9
"""Rounding in a relative target must not make the baseline miss its own value."""


@dataclass(frozen=True, kw_only=True)
class Target:
    """The value to reach.

    Args:
        accuracy: 0..1; NaN if the target is a loss.
        source: where it comes from, in words.
        loss: NaN if the target is an accuracy.
        metric: "accuracy", "test_loss" or "loss", the training loss.
    """

    accuracy: float = math.nan
    source: str
    loss: float = math.nan
    metric: str = "accuracy"

    @property
    def value(self) -> float:
        """The accuracy or the loss."""
        return self.accuracy if self.metric == "accuracy" else self.loss

    def words(self, value: float | None) -> str:
        """A value of this metric as text."""
        return accuracy_words(value) if self.metric == "accuracy" else loss_words(value)

    def __str__(self) -> str:
        value = accuracy_words(self.accuracy) if self.metric == "accuracy" else f"{self.loss:.4g}"
        return f"{value} {METRIC_NAMES[self.metric]}"

    def crossing(self, run: RunRecord) -> tuple[float, float] | None:
        """Seconds of the last value short of the target and of reaching it; None: never."""
        if self.metric == "accuracy":
            points = [(line.time, line.accuracy - self.accuracy) for line in run.evals]
        elif losses := losses_of(run, self.metric):
            points = [(t, self.loss - v) for t, v in zip(losses.times, losses.values, strict=True)]
        else:
            return None
        before, short = 0.0, 0.0
        for time, margin in points:
            if margin >= -_ROUNDING:
                share = short / (short + margin) if short and self.metric != "accuracy" else 1.0
                return before, time - (1 - share) * (time - before)
            before, short = time, -margin
        return None

    def crossing_range(self, run: RunRecord) -> tuple[float, float] | None:
        """The earliest and the latest time at which the true training loss may have reached the
        target, given its noise. The latest may be infinite. None if it surely hasn't."""
        losses = losses_of(run, self.metric) if self.metric == "loss" else None
        if losses is None or losses.diverged or run.status != "ok":
            return None
        if math.isinf(losses.noise):
            return 0.0, math.inf
        earliest = replace(self, loss=self.loss + losses.noise).crossing(run)
        latest = replace(self, loss=self.loss - losses.noise).crossing(run)
        return earliest and (earliest[1], latest[1] if latest else math.inf)

    def kept_by(self, runs: list[RunRecord]) -> bool:
        """Whether these runs ended, on average, near the target or better."""
        if self.metric == "accuracy":
            finals = [values[-1] for run in runs if (values := accuracies_of(run))]
            return sum(final - (self.accuracy - _ACCURACY_SLACK) for final in finals) >= 0
        found = [losses for run in runs if (losses := losses_of(run, self.metric))]
        above = sum(
            x.values[-1] - self.loss - max(_LOSS_SLACK * abs(x.first - self.loss), x.noise)
            for x in found
        )
        return above <= 0 and not any(losses.diverged for losses in found)


def accuracies_of(run: RunRecord) -> list[float]:
    """The test accuracies that a run logged."""
    return [line.accuracy for line in run.evals if math.isfinite(line.accuracy)]


@dataclass(frozen=True, kw_only=True)
class Losses:
    """One run's finite losses.

    Args:
        times: seconds, rising; not empty.
        values: the test loss, or the mean of the training losses that came last, at each time.
        first: the first loss logged.
        diverged: whether the loss stopped being a number before the run ended.
        noise: by how much chance may have moved the last value; 0 for a test loss.
    """

    times: list[float]
    values: list[float]
    first: float
    diverged: bool
    noise: float = 0.0


def loss_metric(record: Record) -> str:
    """ "test_loss" if any evaluation has a loss, otherwise "loss", the training loss."""
    tested = any(math.isfinite(line.loss) for run in record.runs for line in run.evals)
    return "test_loss" if tested else "loss"


def losses_of(run: RunRecord, metric: str) -> Losses | None:
    """The losses of a run by a `loss_metric`; None if it logged none."""
    if metric == "test_loss":
        lines = sorted(run.evals, key=lambda line: line.time)
        known = [line for line in lines if math.isfinite(line.loss)]
        if not known:
            return None
        return Losses(
            times=[line.time for line in known],
            values=[line.loss for line in known],
            first=known[0].loss,
            diverged=_has_diverged([line.loss for line in lines], 0),
        )
    points = training_loss(run)
    loss = points.finite()
    if not len(loss.values):
        return None
    window = _WINDOW * float(loss.weights.sum())
    if not run.mean_losses:
        window = math.ceil(window)  # whole batches
    times, values = running_mean(loss, window)
    return Losses(
        times=times.tolist(),
        values=values.tolist(),
        first=float(loss.values[0]),
        diverged=_has_diverged(points.values.tolist(), 1),
        noise=_ERRORS * standard_error(loss.values, loss.weights, window),
    )


def _has_diverged(losses: list[float], slack: int) -> bool:
    """NaN also stands for "not logged": only a gap longer than all before it is a divergence."""
    known = [i for i, loss in enumerate(losses) if math.isfinite(loss)]
    return len(losses) - known[-1] > int(np.diff([-1, *known]).max()) + slack


@dataclass(frozen=True)
class _Asked:
    """A target as written; `value` is a share of what `label` achieved if it is `relative`."""

    text: str
    value: float
    by_loss: bool
    relative: bool
    label: str

    def reference(self, scores: Mapping[str, float], expected: Collection[str]) -> str | None:
        """The label that it is relative to, among those with a score; higher is better."""
        known = list(dict.fromkeys([*scores, *expected]))
        if self.label and known and self.label not in known:
            raise InputError(
                f"target = {self.text!r}: no run of {self.label!r}; {nearest(self.label, known)}"
            )
        best_first = sorted(scores, key=lambda label: -scores[label])
        order = [self.label] if self.label else ["alone", "ddp", "ssgd", *best_first]
        return next((label for label in order if label in scores), None)


def _read(text: str) -> _Asked:
    body, by_loss = re.subn(r"^loss[\s=:]*", "", text.strip())
    number, percent, rest = (DEFAULT_TARGET if by_loss and not body else body).partition("%")
    rest = rest.strip()
    try:
        value = float(number) / (100 if percent else 1)
    except ValueError:
        value = math.nan
    label = rest.removeprefix("of ").strip() if rest.startswith("of ") else ""
    absolute = not percent or (rest == "accuracy" and not by_loss)
    in_range = math.isfinite(value) if by_loss and absolute else 0 < value <= 1
    if not in_range or (rest and not label and not absolute):
        raise InputError(
            f"target = {text!r}; give a test accuracy above 0 and up to 1, like 0.95 or "
            '"95% accuracy", one relative to a method, like "97% of alone", or a loss, like '
            '"loss 2.1"'
        )
    if percent and value < 0.01:
        raise InputError(
            f"target = {text!r} is less than one per cent: write {number.strip()} without the % "
            f'for an accuracy, or "{1e4 * value:g}% of alone"'
        )
    return _Asked(text, value, bool(by_loss), not absolute, label)


def target_meaning(text: str) -> str:
    """What a target is taken for, to be said before the runs.

    >>> target_meaning("95%")
    "Target: 95 % of one machine's best final accuracy. For 95 % accuracy write 0.95."
    """
    asked = _read(text)
    share, whose = f"{100 * asked.value:g} %", asked.label or "one machine"
    if not asked.relative:
        what = f"a loss of {asked.value:g}" if asked.by_loss else f"{share} test accuracy"
        return f"Target: {what}."
    if asked.by_loss:
        return f"Target: {share} of the way from the first loss to {whose}'s final loss."
    other = "" if asked.label else f" For {share} accuracy write {asked.value:g}."
    return f"Target: {share} of {whose}'s best final accuracy.{other}"


def parse_target(
    text: str, best_final: dict[str, float], expected: Collection[str] = ()
) -> Target | None:
    """A target as given: "0.95", "95% accuracy", "loss 2.1"; relative: "97% of ssgd", "loss".

    Args:
        text: a bare "97%" is relative to `alone`; without it to `ddp`, then to the best of all.
        best_final: label to best final accuracy, for the labels with a run that ended well.
        expected: labels that may be named although no run of theirs has ended well.

    Returns:
        None if what it is relative to is not known; a relative loss needs `target_of`.

    Raises:
        InputError: not a number, out of range, or relative to a label that is not there.
    """
    asked = _read(text)
    if not asked.relative and asked.by_loss:
        return Target(loss=asked.value, metric="test_loss", source="as given")
    if not asked.relative:
        return Target(accuracy=asked.value, source="as given")
    label = asked.reference(best_final, expected)
    if label is None or asked.by_loss:
        return None
    best = best_final[label]
    return Target(
        accuracy=asked.value * best,
        source=f"{100 * asked.value:g} % of {label}'s best final accuracy, {accuracy_words(best)}",
    )


def target_of(record: Record, text: str) -> Target | None:
    """As `parse_target`, for a record.

    A relative loss is a share of the fall from the first loss to the final one. A relative target
    is taken for one where several methods ran and none logged an accuracy.
    """
    asked, metric = _read(text), loss_metric(record)
    expected = list(dict.fromkeys([*record.labels, *record.header.settings.get("methods", [])]))
    best_final: dict[str, float] = {}
    falls: dict[str, list[tuple[float, float]]] = {}
    for run in (run for run in record.runs if run.status == "ok"):
        label, losses = run.start.label, losses_of(run, metric)
        if values := accuracies_of(run):
            best_final[label] = max(values[-1], best_final.get(label, 0.0))
        if losses and not losses.diverged and losses.values[-1] < losses.first:
            falls.setdefault(label, []).append((losses.values[-1], losses.first))
    if not asked.by_loss and (best_final or not asked.relative or len(expected) < 2):
        return parse_target(text, best_final, expected)
    if not asked.relative:
        return Target(loss=asked.value, metric=metric, source="as given")
    label = asked.reference({label: -max(each)[0] for label, each in falls.items()}, expected)
    if label is None:
        return None
    final, first = max(falls[label])  # the worst seed, so that the reference never misses
    return Target(
        loss=first - asked.value * (first - final),
        metric=metric,
        source=f"{100 * asked.value:g} % of {label}'s fall from {loss_words(first)} to "
        f"{loss_words(final)}",
    )

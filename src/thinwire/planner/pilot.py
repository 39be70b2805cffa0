"""A pilot's result: loss by step from short trainings, times the plan's seconds per step.

Methods are ranked by the time from which they stay below a common loss. Touching that loss doesn't
count, or the noisiest would win.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from thinwire.errors import InputError
from thinwire.models.table import check_count
from thinwire.planner.explain import faster_text
from thinwire.planner.machines import WORTH
from thinwire.planner.predict import Prediction
from thinwire.planner.result import Plan
from thinwire.units import format_time

BEST = 4
"""Lossy methods that are trained, beside one machine and the dense baseline."""

BASELINE = "ssgd"
"""The curve of all methods whose updates are those of plain S-SGD."""

_MOST = 0.9
"""Part of the best one's way down that a method must have gone for its loss to be compared at."""

_SECONDS = 30.0
_CORES = 2
_GRADIENT = 6e-3
_RATE = 5e9
"""What the default number of steps is for: so many seconds on so many cores, where a gradient takes
so long beside its operations, which go at this rate. Round figures of a small server. Not asked of
the machine, so that a pilot is the same one everywhere."""

_FEWEST, _MANY = 20, 300


@dataclass(frozen=True, kw_only=True)
class Curve:
    """How a method learned. The three tuples are equally long, `steps` rises.

    Args:
        label: of `trained_as`.
        steps: of one batch per worker, from 0 on.
        losses: mean over the test data, finite.
        accuracies: on the test data, 0..1.
        diverged: whether later losses were infinite or no number.
        whole: whether it has all the steps that were asked for.
        times: the training's own virtual seconds; empty if it had not the plan's model and batch.
    """

    label: str
    steps: tuple[float, ...]
    losses: tuple[float, ...]
    accuracies: tuple[float, ...]
    diverged: bool = False
    whole: bool = True
    times: tuple[float, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Learned:
    """A row of the plan with its curve in virtual time.

    Args:
        row: of the plan.
        curve: of its updates.
        times: virtual seconds of the curve's points.
        loss: at the pilot's common time; None where its curve ends before.
        accuracy: then, likewise.
        reached: virtual seconds until it stays at the common loss or below; None: it doesn't.
    """

    row: Prediction
    curve: Curve
    times: tuple[float, ...]
    loss: float | None = None
    accuracy: float | None = None
    reached: float | None = None

    @property
    def label(self) -> str:
        """What tables call it."""
        return self.row.label


@dataclass(frozen=True, kw_only=True)
class Pilot:
    """What a pilot found.

    Args:
        task: that was trained.
        steps: of one batch per worker.
        batch: samples per worker and step of that training.
        seed: of it.
        rows: the soonest at the common loss first, then those that miss it.
        common_loss: that all rows that learn come to and keep; None where none learned.
        common_time: virtual seconds after which losses are compared.
        dense: label of the dense baseline.
        verdict: one or two sentences.
        notes: what a reader must not overlook.
        folder: where the record lies.
        stopped: by the user.
    """

    task: str
    steps: int
    batch: int
    seed: int = 0
    rows: tuple[Learned, ...]
    common_loss: float | None
    common_time: float | None
    dense: str
    verdict: str
    notes: tuple[str, ...]
    folder: str = ""
    stopped: bool = False

    def __getitem__(self, label: str) -> Learned:
        """The row of that label."""
        return {row.label: row for row in self.rows}[label]

    def to_dict(self) -> dict[str, Any]:
        """Plain values for JSON, with a `schema` number; virtual seconds."""
        rows = [
            {
                "label": each.label,
                "trained_as": each.curve.label,
                "step_time": each.row.step_time,
                "loss": each.loss,
                "accuracy": each.accuracy,
                "time_to_common_loss": each.reached,
                "diverged": each.curve.diverged,
                "whole": each.curve.whole,
                "curve": {
                    "steps": list(each.curve.steps),
                    "times": list(each.times),
                    "losses": list(each.curve.losses),
                    "accuracies": list(each.curve.accuracies),
                },
            }
            for each in self.rows
        ]
        return {"schema": 1, **vars(self), "rows": rows, "notes": list(self.notes)}


def pilot_rows(plan: Plan, best: int = BEST) -> tuple[Prediction, ...]:
    """The rows to train, all with equal batches on all machines: the fastest exact one, so many
    lossy ones, the advice among them, and one machine.

    Raises:
        InputError: `best` below 1, or a plan for one machine.
    """
    check_count("pilot best", best)
    rows = [row for row in plan.ranked if not row.nodes and row.split == "equal"]
    if not rows:
        raise InputError("a pilot compares methods, and one machine has nothing to exchange")
    dense = min((row for row in rows if not row.lossy), key=lambda row: row.step_time)
    lossy = sorted((r for r in rows if r.lossy), key=lambda r: (r is not plan.chosen, not r.named))
    return dense, *lossy[:best], plan["alone"]


def trained_as(row: Prediction) -> str:
    """The label of the training whose curve is this row's: exact methods share one."""
    return row.label if row.lossy or row.method == "alone" else BASELINE


def pilot_steps(flops: float, batch: int, workers: int, runs: int) -> int:
    """Steps of each run with which a pilot takes about half a minute on two cores, 20 to 300.

    Args:
        flops: of one sample, forward and backward.
        batch: samples per worker and step.
        workers: of the cluster.
        runs: methods that are trained.
    """
    each = _GRADIENT + flops * batch / _RATE
    steps = _SECONDS * _CORES / (each * workers * runs)
    return max(_FEWEST, min(_MANY, round(steps)))


def curve_of_points(
    label: str, points: Sequence[tuple[float, float, float]], *, whole: bool
) -> Curve:
    """A curve from (steps, loss, accuracy), up to its first loss that is not finite."""
    kept = list(itertools.takewhile(lambda point: math.isfinite(point[1]), points))
    steps, losses, accuracies = (tuple(point[i] for point in kept) for i in range(3))
    return Curve(label=label, steps=steps, losses=losses, accuracies=accuracies,
                 diverged=len(kept) < len(points), whole=whole)  # fmt: skip


def judge(
    plan: Plan,
    rows: Sequence[Prediction],
    curves: Mapping[str, Curve],
    notes: Sequence[str] = (),
    **facts: Any,
) -> Pilot:
    """Lay the curves on the plan's times and rank them.

    Args:
        plan: that is tested.
        rows: of `pilot_rows`.
        curves: by label of `trained_as`; what is missing was not trained.
        notes: put before those that follow from the curves.
        facts: the fields of `Pilot` that describe the training.
    """
    found: list[Learned] = []
    notes = list(notes)
    for row in rows:
        curve = curves.get(trained_as(row))
        if curve and len(curve.steps) > 1:
            times = tuple(row.step_time * step for step in curve.steps)
            if row.lossy and curve.times:
                # No plan knows that a training's steps will wait for their rounds.
                times = tuple(map(max, times, curve.times))
            found.append(Learned(row=row, curve=curve, times=times))
        elif curve and curve.diverged:
            notes.append(f"{row.label}: its loss was infinite or NaN from the start.")
        else:
            notes.append(f"{row.label}: not trained, or not to its first test.")
    fine = [each for each in found if not each.curve.diverged]
    ends = [each.times[-1] for each in [each for each in fine if each.curve.whole] or fine]
    loss, until = _common_loss(found), min(ends, default=None)

    def measured(each: Learned) -> Learned:
        curve, times = each.curve, each.times
        if until is not None and until <= times[-1]:
            then = [float(np.interp(until, times, y)) for y in (curve.losses, curve.accuracies)]
            each = replace(each, loss=then[0], accuracy=then[1])
        return (
            each if loss is None else replace(each, reached=_below_from(times, curve.losses, loss))
        )

    ranked = sorted(
        map(measured, found),
        key=lambda r: (r.curve.diverged, r.reached is None, r.reached or 0.0, min(r.curve.losses)),
    )
    for each in ranked:
        least, last = min(each.curve.losses), each.curve.losses[-1]
        if each.curve.diverged:
            notes.append(f"{each.label}: its loss diverged; it needs a smaller learning rate.")
        elif loss is not None and each.reached is None:
            end = f"; it ended at {last:.2g}" if least <= loss else ""
            missed = "did not keep" if end else _missed(each)
            notes.append(f"{each.label}: {missed} that loss; its least was {least:.2g}{end}.")
    verdict = _verdict(plan, rows, ranked, loss)
    return Pilot(rows=tuple(ranked), common_loss=loss, common_time=until, dense=rows[0].label,
                 verdict=verdict, notes=tuple(notes), **facts)  # fmt: skip


def _verdict(
    plan: Plan, rows: Sequence[Prediction], ranked: Sequence[Learned], loss: float | None
) -> str:
    if not ranked:
        return "No result: the pilot ended before a method had been tested."
    best, soonest = ranked[0], ranked[0].reached
    if loss is None or soonest is None:
        return "No result: no method learned anything; give more steps or another learning rate."
    whole = len(ranked) == len(rows) and all(r.curve.whole or r.curve.diverged for r in ranked)
    told = [
        f"By loss per second{'' if whole else ' so far'} {best.row.short} leads: a test loss of "
        f"{loss:.2g} after {format_time(soonest)}"
    ]
    names = {rows[0].label: "ssgd", "alone": "one machine", plan.best: "the advice"}
    for each in ranked[1:]:
        name, ratio = names.get(each.label), (each.reached or math.inf) / max(soonest, 1e-12)
        if ratio <= WORTH:
            told.append(f"about as soon as {name or each.row.short}")
        elif name:
            told.append(faster_text(ratio, name) if each.reached else f"{name} {_missed(each)} it")
    return f"{', '.join(told)}."


def _missed(each: Learned) -> str:
    ended = each.curve.whole or each.curve.diverged
    return "did not reach" if ended else "was stopped before it reached"


def _common_loss(found: Sequence[Learned]) -> float | None:
    """The lowest loss that all of those keep that came most of the way down."""
    if not found:
        return None
    start = max(each.curve.losses[0] for each in found)
    last = [each.curve.losses[-1] for each in found]
    floor = min(last)
    if floor >= start:
        return None
    return max(loss for loss in last if loss <= start - _MOST * (start - floor))


def _below_from(times: Sequence[float], losses: Sequence[float], loss: float) -> float | None:
    """From when on the curve stays at a loss or below."""
    above = [place for place, value in enumerate(losses) if value > loss]
    if not above:
        return times[0]
    last = above[-1]
    if last + 1 == len(losses):
        return None
    share = (losses[last] - loss) / (losses[last] - losses[last + 1])
    return times[last] + share * (times[last + 1] - times[last])

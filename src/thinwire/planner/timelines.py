"""Who computes, sends and waits in a few steps of a plan's best methods."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from thinwire.cluster import Cluster
from thinwire.planner.predict import Prediction, split
from thinwire.planner.result import Plan
from thinwire.planner.workload import compute_times

if TYPE_CHECKING:
    from thinwire.planner.simulate import Scene

_Stretch: TypeAlias = tuple[float, float]


_COMPARABLE = 4.0
"""Methods whose periods differ by no more than this are shown for the same time."""


class Activity(NamedTuple):
    """What a worker does from `start` to `end` (seconds): "compute", "wait" or "send"."""

    rank: int
    what: str
    start: float
    end: float


@dataclass(frozen=True, kw_only=True)
class StepTimeline:
    """Some steps of a method.

    Args:
        label: what tables call it.
        step_time: seconds of one batch.
        nodes: the node of each worker.
        slower: by worker, how many times longer it computes than the fastest node.
        activities: in any order, none after `shown`.
        shown: seconds.
        simulated: whether the method's own program did this, or a closed form's phases.
    """

    label: str
    step_time: float
    nodes: tuple[str, ...]
    slower: tuple[float, ...]
    activities: tuple[Activity, ...]
    shown: float
    simulated: bool


def timelines(plan: Plan, cluster: Cluster, scene: Scene | None = None) -> list[StepTimeline]:
    """Two steps or one round of the advice and of the next best two; traced if simulated."""
    rows = sorted(plan.ranked, key=lambda row: (row is not plan.chosen, row.extra is None))
    rows = rows[: 3 if cluster.size > 1 else 1]
    spans = [max(2, row.period) * row.step_time for row in rows]
    if scene and max(spans) <= _COMPARABLE * min(spans):
        spans = [max(spans)] * len(rows)
    found, times = [], compute_times(plan.workload, cluster)
    for row, seconds in zip(rows, spans, strict=True):
        nodes = row.nodes or range(cluster.size)
        own = [times[i] for i in nodes]
        parts = _traced(row, scene, seconds) if scene else _phases(row, own, plan.workload.batch)
        found.append(
            StepTimeline(
                label=plan.name_of(row),
                step_time=row.step_time,
                nodes=tuple(cluster.nodes[i].name for i in nodes),
                slower=tuple(each / min(times) for each in own),
                activities=tuple(each for each in parts if each.start < each.end),
                shown=seconds,
                simulated=scene is not None,
            )
        )
    return found


def _phases(row: Prediction, times: Sequence[float], batch: int) -> Iterator[Activity]:
    """By the formula: all workers begin together, compute, and wait for the exchange to end."""
    loads = split(batch, times, row.split)
    if row.settings.get("pace") == "speed":
        loads = split(row.period, times, "by_speed")
    work = [load * each for load, each in zip(loads, times, strict=True)]
    if row.method == "continuous" and "pace" not in row.settings:  # none waits for a slower one
        work = [1.0] * len(times)
    steps, most = row.period, max(work)
    for turn in range(2 if row.period == 1 else 1):
        start, end = (n * steps * row.step_time for n in (turn, turn + 1))
        for rank, own in enumerate(work):
            done = min(end, start + steps * (row.compute * own / most + row.overhead + row.update))
            yield Activity(rank, "compute", start, done)
            yield Activity(rank, "wait", done, end)
            yield Activity(rank, "send", end - steps * row.communication, end)


def _traced(row: Prediction, scene: Scene, seconds: float) -> Iterator[Activity]:
    from thinwire.planner.simulate import trace

    steps = math.ceil(seconds / row.step_time - 1e-6)
    shown: dict[tuple[int, str], list[_Stretch]] = {}
    for rank, what, start, end in trace(scene.of_row(row), row.program, row.settings, steps)[1]:
        if end > 0.0 and start < seconds:
            shown.setdefault((rank, what), []).append((max(0.0, start), min(end, seconds)))
    for (rank, what), stretches in shown.items():
        joined = stretches if what == "send" else _joined(stretches)
        if what == "wait":  # a background task may wait while the program computes
            joined = _without(joined, _joined(shown.get((rank, "compute"), [])))
        yield from (Activity(rank, what, *each) for each in joined)


def _joined(stretches: Sequence[_Stretch]) -> list[_Stretch]:
    """The same times, in order, no two of them touching."""
    joined: list[_Stretch] = []
    for start, end in sorted(stretches):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(end, joined[-1][1])
        else:
            joined.append((start, end))
    return joined


def _without(stretches: Sequence[_Stretch], others: Sequence[_Stretch]) -> list[_Stretch]:
    """What of the first is in none of the others; both joined."""
    left: list[_Stretch] = []
    for start, end in stretches:
        for a, b in others:
            if a < end and b > start:
                if a > start:
                    left.append((start, a))
                start = b
        if start < end:
            left.append((start, end))
    return left

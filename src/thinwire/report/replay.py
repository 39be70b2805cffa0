"""The replay: one seed of every method on one clock, with its loss and what each machine does.

The whole picture is in the page, so it prints and needs no script. The script moves a cover over
it and shows the values at that time.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from thinwire.cluster import Cluster
from thinwire.report import svg
from thinwire.report.activity import activity_lines
from thinwire.report.charts import loss_axis, ticks
from thinwire.report.compare import Comparison, time_to
from thinwire.report.gantt import shown_ranks
from thinwire.report.reader import Record, RunRecord
from thinwire.report.record import Activity
from thinwire.report.target import Losses, loss_metric, losses_of
from thinwire.report.topology import cluster_of, slowness
from thinwire.report.words import METRIC_NAMES, time_words

_FRAMES = 240
_MOST_ROWS = 4
_LONGEST = 4.0
"""The clock stops at this multiple of the chosen run's time, which would otherwise be a sliver."""


def replay(record: Record, comparison: Comparison, styles: Mapping[str, int]) -> dict[str, Any]:
    """The values of `replay.html`; empty if no run recorded what its workers did."""
    runs = {
        run.start.label: run
        for label in record.labels
        for run in reversed(record.of(label))
        if (run.activity or run.spans) and run.time > 0
    }
    if not runs:
        return {}
    end, metric = _end(runs, comparison), loss_metric(record)
    if len(record.runs) == 1 and len(record.runs[0].evals) == 1 and not comparison.by_loss:
        metric = "loss"  # one evaluation makes no curve
    frames = np.linspace(0, end, _FRAMES + 1)
    losses = {label: x for label, run in runs.items() if (x := losses_of(run, metric))}
    cluster = cluster_of(record.header.cluster)
    methods = []
    for label, run in runs.items():
        reached = time_to(run, comparison.target)
        reached = math.inf if reached is None else reached
        heading = _changes(_heading(run, losses.get(label), reached, frames))
        methods.append((run.start, reached, heading, _machines(run, cluster, frames)))
    goal = comparison.target.loss if comparison.target and comparison.by_loss else None
    return {
        "frames": _FRAMES,
        "end": end,
        "several": len(record.runs) > len(record.labels),
        "clock": _changes([time_words(time) for time in frames.tolist()]),
        "times": ticks(0.0, end, 5),
        "metric": METRIC_NAMES[metric],
        "methods": methods,
        **(_chart(losses, styles, goal, end) if losses else {}),
    }


def _end(runs: Mapping[str, RunRecord], comparison: Comparison) -> float:
    longest, chosen = max(run.time for run in runs.values()), comparison.chosen
    if chosen is None or chosen.label not in runs:
        return longest
    rival = [1.1 * row.time.high for row in comparison.ranked[:2] if row.time]
    return min(longest, max(_LONGEST * runs[chosen.label].time, *rival))


def _changes(texts: Sequence[str]) -> list[tuple[int, str]]:
    """The frames at which a text changes."""
    return [(i, text) for i, text in enumerate(texts) if i == 0 or text != texts[i - 1]]


def _chart(
    losses: Mapping[str, Losses], styles: Mapping[str, int], goal: float | None, end: float
) -> dict[str, Any]:
    axis = loss_axis([each.values for each in losses.values()], goal)
    y = axis.scale(100, 0)
    levels = [(y(value), axis.words(value)) for value in ticks(axis.low, axis.high, 4, axis.log)]
    paths = [svg.rule("grid", 0, top, _FRAMES, top) for top, _ in levels]
    if goal is not None:
        paths.append(svg.rule("target", 0, y(goal), _FRAMES, y(goal)))
    for label, each in losses.items():
        points = list(zip(each.times, each.values, strict=True))
        points = [*points[:: math.ceil(len(points) / _FRAMES)], points[-1]]
        pixels = [(_FRAMES * time / end, max(y(value), -1e3)) for time, value in points]
        paths.append(svg.line(styles[label], pixels))
    return {"levels": levels, "paths": paths, "goal": None if goal is None else y(goal)}


def _heading(
    run: RunRecord, losses: Losses | None, reached: float, frames: np.ndarray
) -> list[str]:
    texts = []
    for time in frames.tolist():
        parts = []
        if losses and losses.diverged and time > losses.times[-1]:
            parts.append("diverged")
        elif losses and time >= losses.times[0]:
            parts.append(f"loss {np.interp(time, losses.times, losses.values):.3g}")
        if time >= reached:
            parts.append(f"target at {time_words(reached)}")
        if time == frames[-1] and time < run.time:
            parts.append(f"runs on until {time_words(run.time)}")
        texts.append(" · ".join(parts))
    return texts


def _activity(run: RunRecord) -> list[Activity]:
    """As recorded, or from the spans, which may stop early."""
    spans = ((s.rank, s.what, round(s.start * 1e9), round(s.end * 1e9), -1, 0) for s in run.spans)
    return run.activity or activity_lines(run.start.run, spans, len(run.start.nodes))


def _machines(run: RunRecord, cluster: Cluster | None, frames: np.ndarray) -> list[tuple[Any, ...]]:
    shown, rows = shown_ranks(slowness(cluster, run.start.nodes), _MOST_ROWS), []
    absences = {node.name: node.away for node in cluster.nodes} if cluster else {}
    for line in (line for line in _activity(run) if line.rank in shown):
        shares, known = _shares(line, frames), line.interval * len(line.compute)
        states = np.array(["computes", "sends", "waits"], dtype=object)[shares.argmax(0)]
        states[shares.sum(0) < 1] = "idle"
        gaps = [("not recorded", known, min(run.time, frames[-1]))]
        for start, until in absences.get(run.start.nodes[line.rank], ()):
            states[(frames[:-1] >= start) & (frames[1:] <= until) & (shares[0] < 1)] = "away"
            gaps.append(("away", start, min(until, known, frames[-1])))
        states[frames[:-1] >= known] = "unknown"
        states[frames[1:] >= run.time] = "done" if run.status == "ok" else run.status
        rows.append((run.start.nodes[line.rank], _areas(shares), gaps, _changes(["", *states])))
    return rows


def _shares(line: Activity, frames: np.ndarray) -> np.ndarray:
    """Per cent of each frame spent computing, sending and waiting, (3, frames)."""
    so_far = [
        np.interp(frames, line.interval * np.arange(len(each) + 1), np.cumsum([0, *each]))
        for each in (line.compute, line.send, line.wait)
    ]
    return np.diff(so_far) * line.interval / frames[1]


def _areas(shares: np.ndarray) -> list[str]:
    """The shares stacked, each painted over the next higher one."""
    tops = 100 - 5 * np.rint(shares.cumsum(0) / 5).astype(int)
    paths = []
    for css, top in zip(("wait", "send", "compute"), tops[::-1], strict=True):
        steps = "".join(f"H{i}V{top[i]}" for i in np.flatnonzero(np.diff(top, prepend=100)))
        paths.append(svg.tag("path", css=css, d=f"M0 100{steps}H{_FRAMES}V100z"))
    return paths

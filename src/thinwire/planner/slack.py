"""What an uneven cluster saves when its fast machines slow down, by the simulated step."""

from __future__ import annotations

import bisect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from thinwire.cluster import Cluster
from thinwire.energy.curve import Curve
from thinwire.energy.slack import Pacing, pace
from thinwire.errors import InputError
from thinwire.methods import build_method
from thinwire.models import published_table
from thinwire.planner.predict import Prediction
from thinwire.planner.result import Plan
from thinwire.planner.simulate import Scene, simulate
from thinwire.planner.timed import load_of_table
from thinwire.planner.workload import make_workload

MAX_SLOWDOWN = 0.01
"""By how much `plan --slack` lets a step grow."""


@dataclass(frozen=True, kw_only=True)
class UsedSlack:
    """A cluster whose machines have their settings, and what a step takes there.

    Args:
        cluster: as it is then.
        pacing: the settings.
        before: the step with all machines at their highest settings.
        after: with those.
    """

    cluster: Cluster
    pacing: Pacing
    before: Prediction
    after: Prediction

    @property
    def saving(self) -> float:
        """Part of the joules that a sample does without."""
        assert self.before.joules_per_sample is not None
        assert self.after.joules_per_sample is not None
        return 1 - self.after.joules_per_sample / self.before.joules_per_sample

    @property
    def slowdown(self) -> float:
        """By how much a step takes longer, relative."""
        return self.after.step_time / self.before.step_time - 1

    @property
    def settings(self) -> dict[str, float]:
        """MHz or watts, by name of the node."""
        pairs = zip(self.cluster.nodes, self.pacing.points, strict=True)
        return {node.name: point.setting for node, point in pairs}

    def to_dict(self) -> dict[str, Any]:
        """Plain values for JSON."""
        return {
            "settings": self.settings,
            "saving": self.saving,
            "slowdown": self.slowdown,
            "step_time": self.after.step_time,
            "joules_per_sample": self.after.joules_per_sample,
        }


def use_slack(
    cluster: Cluster,
    curve: Curve,
    idle: float,
    max_slowdown: float,
    *,
    model: str = "resnet50",
    batch: int = 256,
    method: str = "gtopk",
) -> UsedSlack:
    """Choose a setting for each machine and simulate the step before and after.

    Args:
        cluster: its own watts are replaced by the curve's.
        curve: measured on such a machine's accelerator; taken for all.
        idle: watts of an accelerator that waits.
        max_slowdown: of the simulated step, relative.
        model: see `published_table`.
        batch: samples per machine and step.
        method: a synchronous one.

    Raises:
        InputError: an unknown name, or a method whose machines don't wait for each other.
    """
    if not _waits(method, {}):
        raise InputError(
            f"method {method!r}: its machines don't wait for each other, so there is no slack to "
            "use"
        )
    load, workload = load_of_table(published_table(model)), make_workload(model, batch=batch)
    return slack_of_scene(Scene.of(workload, cluster, load), method, {}, curve, idle, max_slowdown)


def slack_of_plan(plan: Plan, scene: Scene, curve: Curve, idle: float) -> dict[str, Any]:
    """For JSON and `render.slack_report`: the slack of the advice, and of the best row with all
    machines and equal batches, as far as their machines wait for each other."""
    waiting = [
        row
        for row in plan.ranked
        if len(row.shares) > 1 and not row.longer_period and _waits(row.program, row.settings)
    ]
    chosen = [row for row in waiting if row is plan.chosen]
    plain = [r for r in waiting if not r.nodes and r.split == "equal" and "pace" not in r.settings]
    rows = []
    for label, r in {row.label: row for row in chosen + plain[:1]}.items():
        used = slack_of_scene(scene.of_row(r), r.program, r.settings, curve, idle, MAX_SLOWDOWN)
        rows.append({"label": label, **used.to_dict()})
    return {"curve": curve.name, "unit": curve.unit, "idle": idle, "rows": rows}


def slack_of_scene(
    scene: Scene,
    method: str,
    settings: Mapping[str, Any],
    curve: Curve,
    idle: float,
    max_slowdown: float,
) -> UsedSlack:
    """The cheapest of the simulated settings that hold the bound; see `use_slack`.

    How much computing hides behind a slow link depends on the method. So the time that machines
    may compute for is found by bisection, with a simulated step for each try.
    """

    def step(pacing: Pacing) -> tuple[Cluster, Prediction]:
        cluster = pacing.applied(scene.cluster)
        return cluster, simulate(replace(scene, cluster=cluster), method, settings)

    full = _within(0.0, scene.seconds, curve, idle)
    cluster, before = step(full)
    tried = {full.points: UsedSlack(cluster=cluster, pacing=full, before=before, after=before)}

    def too_slow(pacing: Pacing) -> bool:
        if pacing.points not in tried:
            slowed, after = step(pacing)
            used = UsedSlack(cluster=slowed, pacing=pacing, before=before, after=after)
            tried[pacing.points] = used
        return tried[pacing.points].slowdown > max_slowdown

    shares = scene.shares_of(cluster.size)
    times = [s * share / scene.batch for s, share in zip(scene.seconds, shares, strict=True)]
    # Under a wide bound the longest step isn't the cheapest; the closed form finds that one.
    exchange, curves = max(0.0, before.step_time - max(times)), [curve] * cluster.size
    too_slow(pace(times, curves, idle=idle, exchange=exchange, max_slowdown=max_slowdown))
    limits = sorted({s * point.time / curve.top.time for s in times for point in curve.points})
    bisect.bisect_left(limits, True, key=lambda s: too_slow(_within(s, times, curve, idle)))
    held = [used for used in tried.values() if used.slowdown <= max_slowdown]
    return max(held, key=lambda used: used.saving)


def _within(limit: float, times: Sequence[float], curve: Curve, idle: float) -> Pacing:
    """Each machine's cheapest setting that computes for `limit` seconds at most, or its highest."""
    top = curve.top
    curves = [
        curve.only([p.setting for p in curve.points if p == top or s * p.time / top.time <= limit])
        for s in times
    ]
    return pace(times, curves, idle=idle, exchange=limit, overlapped=True)


def _waits(method: str, settings: Mapping[str, Any]) -> bool:
    traits = build_method(method, settings).traits
    return traits.synchronous and traits.workers != "fastest"

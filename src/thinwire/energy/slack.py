"""Machines that wait for the slowest one can work at a lower clock: the step takes no longer."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import resources

from thinwire.cluster import Cluster
from thinwire.energy.curve import Curve, Point, read_curves
from thinwire.errors import InputError

_ROUNDING = 1 + 1e-12


@dataclass(frozen=True, kw_only=True)
class Pacing:
    """A setting for each machine.

    Args:
        points: of the machines' curves.
        slower: by how many times each computes longer than at its highest setting.
        idle: watts that a waiting machine draws.
        step: seconds of a step.
        energy: joules of all machines in a step.
        step_before: with all at their highest settings.
        energy_before: likewise.
    """

    points: tuple[Point, ...]
    slower: tuple[float, ...]
    idle: float
    step: float
    energy: float
    step_before: float
    energy_before: float

    @property
    def saving(self) -> float:
        """Part of the energy that the step does without."""
        return 1 - self.energy / self.energy_before

    @property
    def slowdown(self) -> float:
        """By how much the step takes longer, relative."""
        return self.step / self.step_before - 1

    def applied(self, cluster: Cluster) -> Cluster:
        """The cluster with these settings and their draw, to be simulated like any other."""
        nodes = tuple(
            dataclasses.replace(
                node,
                slowdown=max(1.0, node.slowdown * slower),
                power_idle=self.idle,
                power_busy=point.power,
            )
            for node, slower, point in zip(cluster.nodes, self.slower, self.points, strict=True)
        )
        return dataclasses.replace(cluster, nodes=nodes)


def pace(
    times: Sequence[float],
    curves: Sequence[Curve],
    *,
    idle: float,
    exchange: float = 0.0,
    overlapped: bool = False,
    max_slowdown: float = 0.0,
) -> Pacing:
    """The settings with which a synchronous step takes least energy.

    A machine draws its curve's watts while it computes and `idle` until the step ends.

    Args:
        times: seconds that each machine computes in a step, at its highest setting.
        curves: what was measured on each; only relative times count.
        idle: watts, at most what any point draws.
        exchange: seconds of the step in which gradients travel.
        overlapped: whether that happens while the machines compute.
        max_slowdown: of the step, relative.

    Raises:
        InputError: a machine draws less at work than idle.
    """
    check_idle(idle, curves)

    def step_of(computing: float) -> float:
        return max(computing, exchange) if overlapped else computing + exchange

    choices = [
        [(seconds * point.time / curve.top.time, point) for point in curve.points]
        for seconds, curve in zip(times, curves, strict=True)
    ]
    before = step_of(max(times))
    longest = before * (1 + max_slowdown)
    lengths = {step_of(seconds): None for choice in choices for seconds, _ in choice}
    found = []
    for length in [before, *(each for each in lengths if before < each <= longest)]:
        taken = [
            min(
                ((s, p) for s, p in choice if step_of(s) <= length * _ROUNDING),
                key=lambda each: (each[1].power - idle) * each[0],
            )
            for choice in choices
        ]
        found.append((_energy(taken, idle, length), length, taken))
    energy, step, taken = min(found, key=lambda each: each[0])
    return Pacing(
        points=tuple(point for _, point in taken),
        slower=tuple(p.time / c.top.time for (_, p), c in zip(taken, curves, strict=True)),
        idle=idle,
        step=step,
        energy=energy,
        step_before=before,
        energy_before=_energy([choice[-1] for choice in choices], idle, before),
    )


def check_idle(idle: float, curves: Sequence[Curve]) -> None:
    """Raises `InputError` where a machine would draw less at work than these watts at rest."""
    least = min(point.power for curve in curves for point in curve.points)
    if not 0 <= idle <= least:
        raise InputError(
            f"idle = {idle:g} W: must be between 0 and {least:g} W, the lowest power measured "
            "under load"
        )


def _energy(taken: Sequence[tuple[float, Point]], idle: float, step: float) -> float:
    return sum(point.power * s + idle * (step - s) for s, point in taken)


def measured_curves() -> dict[str, Curve]:
    """Training jobs on four GPUs under power limits, as the authors of Zeus measured them."""
    with resources.as_file(resources.files("thinwire.energy") / "tables/power_limits.csv") as file:
        return read_curves(file)

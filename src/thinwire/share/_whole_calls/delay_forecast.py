"""What delayed gradients would save in a loop that runs without them."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.share._dealing.precision import Load, Precision
from thinwire.share._dealing.turns import CallTimes, deal_cycle
from thinwire.share._pool import delay_advice
from thinwire.share._pool.workload import Workload

_EVERY = 16
"""The passes before each forecast. The first plans rest on few times, and later ones may lose."""

_FORWARD = 1 / 3
"""The usual part of a call that its forward pass takes."""


class ForecastTimer:
    """Says when a model's next forecast is due, so that a step seldom pays for one."""

    def __init__(self) -> None:
        self._due: int | None = None

    def is_due(self, workloads: Sequence[Workload], is_over: bool) -> bool:
        """Ask after each backward pass. None is due before one of the workloads has a plan."""
        planned = [workload for workload in workloads if workload.planned_pace]
        if not planned:
            return False
        passes = planned[0].pool.clock.passes
        if self._due is None:
            self._due = passes if planned[0].has_rested else passes + _EVERY
        if passes < self._due and not is_over:
            return False
        self._due = passes + _EVERY
        return True


def advise_on_delay(workloads: Sequence[Workload]) -> None:
    """Compare the best plan of a model's exact ways with one for delayed gradients."""
    planned = [workload for workload in workloads if workload.planned_pace]
    pool = planned[0].pool
    # Times count in passes of the first host alone, which is what it falls back on.
    present = 1.0
    if not pool.scheduler.is_slower:
        present = min(1.0, *((x.planned_pace or 0.0) / x.seconds_alone(1.0) for x in planned))
    subject = f"the passes of {planned[0].replicas.name}"
    delay_advice.advise(pool, subject, present / _delayed_fraction(planned[0]))


def _delayed_fraction(workload: Workload) -> float:
    """The time of a call with delayed gradients, over that of the first host alone."""
    replicas = workload.replicas
    speeds = workload.speeds
    joiners = [x for x in replicas.offer() if workload.checks.standing(x).has_ever_passed]
    if not joiners:
        return 1.0
    joiners = sorted(joiners, key=speeds.slowness)[:2]  # a third would never get a call
    alone = workload.seconds_alone(workload.planned_work)
    load = Load(count=replicas.stream.reference.count, piece=alone, step=alone)
    bits = workload.pool.settings.bits
    precision = Precision(bits) if bits else replicas.choose(load, joiners, None)
    waits = replicas.waits(load, precision, joiners)
    hosts = [CallTimes(_FORWARD, 1 - _FORWARD)]
    for joiner, wait, rate in zip(joiners, waits, replicas.rates(joiners), strict=True):
        link = (wait + speeds.traffic * workload.planned_work / rate) / alone
        slowness = speeds.slowness(joiner)
        hosts.append(
            CallTimes(_FORWARD * slowness + link / 2, (1 - _FORWARD) * slowness + link / 2)
        )
    return deal_cycle(tuple(hosts), defers=True)[1] + speeds.cost / alone

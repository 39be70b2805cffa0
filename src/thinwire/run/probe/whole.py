"""What a step of `thinwire run` takes beside both passes: batches, random state, the loop itself.

Some hundred microseconds, whatever the model: nothing to a large one, a fifth of a small one's
step.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Callable
from typing import Any

from thinwire.methods import build_method
from thinwire.run.probe.cores import Clock
from thinwire.tasks import Task
from thinwire.wire.base import Arrival, Comm, Posted, Work
from thinwire.wire.base import Task as Started
from thinwire.wire.meter import Meter
from thinwire.worker import Plan, Replica, Worker
from thinwire.worker.batches import SampleStream

__all__ = ["whole_step"]


class _Nobody(Comm):
    """The endpoint of a program that has nobody to talk to."""

    def __init__(self, clock: Clock):
        self.rank, self.size, self.num_servers, self.step = 0, 1, 0, 0
        self.losses, self.meter = "strict", Meter()
        self._clock = clock

    def now(self) -> float:
        """See `Comm`."""
        return self._clock()

    def post(self, *_: Any, **__: Any) -> Posted:
        """Never called."""
        raise AssertionError("one machine has nobody to send to")

    def wait(self, *_: Any, **__: Any) -> Arrival:
        """Never called."""
        raise AssertionError("one machine has nobody to wait for")

    def spend(self, work: Work) -> None:
        """See `Comm`: the work itself takes the time."""

    def start(self, program: Callable[[Comm], Any], key: str) -> Started:
        """Never called."""
        raise AssertionError("one machine has nothing to do beside")


def whole_step(task: Task, batch: int, count: int, clock: Clock) -> float:
    """Seconds from one gradient to the next as `thinwire run` trains on one machine, the median.

    Args:
        task: that is trained.
        batch: samples of a step.
        count: steps, 2 or more.
        clock: of the calling thread.
    """
    ends: list[float] = []

    def log(kind: str, _: Any) -> None:
        if kind == "step":
            ends.append(clock())

    plan = Plan(shares=(batch,), steps=count, speeds=(1.0,), eval_every=count + 1)
    comm = _Nobody(clock)
    replica = Replica(task, plan, comm, log)
    build_method("alone", {}).worker(Worker(comm, replica, SampleStream(task.num_train, plan.seed)))
    return statistics.median(later - end for end, later in itertools.pairwise(ends))

"""A node's computing power, shared by whatever runs on it at once."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from thinwire.cluster import Node
from thinwire.cluster.jitter import Jitter
from thinwire.wire.base import Work
from thinwire.wire.virtual.clock import NS, Clock


def seconds_of(work: Work, node: Node) -> float:
    """Seconds that `work` takes on `node` alone, before its speed trace."""
    seconds = work.elapsed * node.slowdown
    if work.flops:
        seconds += work.flops / node.rate
    if work.memory_bytes:
        seconds += work.memory_bytes * node.slowdown / node.memory_rate
    return seconds


class Job:
    """Work on its way through a node."""

    __slots__ = ("done", "remaining")

    def __init__(self, remaining: float, done: Callable[[Any], None]):
        self.remaining = remaining  # seconds at full speed, alone
        self.done = done


class Processor:
    """One node: its jobs share it equally (processor sharing), its speed follows the trace.

    A co-located server, a started task or a codec therefore slows the training step beside it, and
    is slowed by it.

    Args:
        clock: of the world.
        node: what is described.
        index: of the node in the cluster.
        jitter: of the cluster.

    Attributes:
        prices: seconds of an operation, of a byte of memory traffic and of a second elsewhere.
        plain: whether work is charged as it is.
    """

    def __init__(self, clock: Clock, node: Node, index: int, jitter: Jitter):
        self.node = node
        self.busy_ns = 0
        self.prices = 1 / node.rate, node.slowdown / node.memory_rate, node.slowdown
        self.plain = not (node.jitter or node.kernel_rates)
        self._clock = clock
        self._index, self._jitter = index, jitter
        self._pace = -1, 1.0  # of which step
        self._jobs: list[Job] = []
        self._since = 0
        self._version = 0

    def charged(self, work: Work, step: int) -> Work:
        """What `submit` is to be given for work of a step: as many bytes as take as long at the
        node's memory rate, and all of it longer by the step's jitter."""
        node = self.node
        if work.kind in node.kernel_rates:
            work = Work(work.flops, work.memory_bytes * node.passes(work.kind), work.elapsed)
        if not node.jitter:
            return work
        if self._pace[0] != step:
            self._pace = step, float(self._jitter.of(step)[self._index])
        pace = self._pace[1]
        return Work(work.flops * pace, work.memory_bytes * pace, work.elapsed * pace)

    def submit(self, work: Work, done: Callable[[Any], None], before: Job | None = None) -> Job:
        """Run `work` from now on; `done(None)` is called at the virtual time it is finished.

        Args:
            work: what is to be done, as `charged`.
            done: called at its end.
            before: a job that has finished right now and is continued, as if its work had been so
                much more from the beginning: rounded once.
        """
        left = 0.0 if before is None else before.remaining
        self._advance()
        job = Job(seconds_of(work, self.node) + left, done)
        self._jobs.append(job)
        self._plan()
        return job

    def _advance(self) -> None:
        now = self._clock.now
        if self._jobs and now > self._since:
            self.busy_ns += now - self._since
            share = self._progress(self._since, now) / len(self._jobs)
            for job in self._jobs:
                job.remaining -= share
        self._since = now

    def _progress(self, start: int, end: int) -> float:
        """Seconds of nominal work done from `start` to `end` ns."""
        trace = self.node.speed
        if trace is None:
            return (end - start) / NS
        done, time = 0.0, start
        while time < end:
            change = trace.next_change(time / NS)
            until = end if change is None else min(end, max(time + 1, round(change * NS)))
            done += trace.at(time / NS) * (until - time) / NS
            time = until
        return done

    def _plan(self) -> None:
        """Schedule the next completion; an earlier plan becomes void."""
        self._version += 1
        if not self._jobs:
            return
        least = max(0.0, min(job.remaining for job in self._jobs)) * len(self._jobs)
        now, trace = self._clock.now, self.node.speed
        if trace is None:
            end = now + math.ceil(least * NS)
        else:
            finish = trace.finish(now / NS, least)
            if math.isinf(finish):
                return
            end = max(now, math.ceil(finish * NS))
        self._clock.at(end, self._complete, self._version)

    def _complete(self, version: int) -> None:
        if version != self._version:
            return
        self._advance()
        # Rounding to whole nanoseconds leaves up to one of them unfinished or overdone.
        limit = 1e-9 * len(self._jobs)
        finished = [job for job in self._jobs if job.remaining <= limit]
        if not finished:
            finished = [min(self._jobs, key=lambda job: job.remaining)]
        self._jobs = [job for job in self._jobs if job not in finished]
        self._plan()
        for job in finished:
            job.done(None)

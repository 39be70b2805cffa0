"""How each method's step time grows with the number of workers, up to tens of thousands.

The virtual cluster runs a program per worker. Here a method is a list of rounds, and a round is one
operation on vectors over all workers, so 10,000 workers cost about as much as ten. On a uniform
network the times equal those of the virtual cluster's `queue` links to the nanosecond. One
exception: messages enter a worker in the order of their rounds, which makes an all-gather between
very unequal machines a few percent too short.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from thinwire._base.passes import (
    merge_bytes,
    packed_code_bytes,
    packed_size,
    scatter_bytes,
    selection_bytes,
    step_bytes,
)
from thinwire.cluster.jitter import Jitter
from thinwire.errors import InputError, nearest
from thinwire.planner.machines import grow
from thinwire.planner.predict import BACKWARD_SHARE, Settings, num_kept, split
from thinwire.planner.rounds import Round, Wire, all_gather, bytes_of, gtopk_tree
from thinwire.planner.workload import Workload, compute_times, memory_time

if TYPE_CHECKING:
    from thinwire.cluster import Cluster


NS = 1_000_000_000


@dataclass(frozen=True, kw_only=True)
class Scaled:
    """One method at one number of workers. Times are seconds per step of one batch.

    Args:
        method: a key of `SCALED_METHODS`.
        size: workers.
        step_time: mean over the steps simulated.
        low: the 5th of a hundred steps.
        high: the 95th of a hundred steps.
        waiting: part of the time in which a worker waits for messages, mean, 0..1.
        bytes_per_step: sent per worker, mean over the workers.
        samples_per_second: of the whole cluster.
        efficiency: that over what all nodes would do with nothing to exchange, 0..1.
        algorithm: the collective.
    """

    method: str
    size: int
    step_time: float
    low: float
    high: float
    waiting: float
    bytes_per_step: float
    samples_per_second: float
    efficiency: float
    algorithm: str


@dataclass(frozen=True)
class _Job:
    """What the methods' steps are made from."""

    fleet: Fleet
    workload: Workload
    settings: Settings
    compute: np.ndarray  # (P,) seconds

    @property
    def apply(self) -> np.ndarray:
        """(P,) seconds of the optimizer's step."""
        moved = step_bytes(self.workload.num_params, self.workload.storage.value_bytes)
        return self.fleet.seconds({"step": moved})

    @property
    def dense(self) -> tuple[list[Round], str]:
        """Rounds and name of the all-reduce."""
        return self.fleet.wire.cheapest_all_reduce(self.workload.nbytes)


Steps = Iterator[tuple[int, float, str]]
"""After each exchange: steps done since the last one, bytes of all workers, the collective."""


def _ddp(job: _Job, every: int = 1, share: float = BACKWARD_SHARE) -> Steps:
    rounds, name = job.dense
    legs, total, apply = job.fleet.legs(rounds), bytes_of(rounds), job.apply
    ahead = share * job.compute if share else None
    while True:
        job.fleet.step(job.compute, every)
        job.fleet.exchange(legs, ahead=ahead)
        job.fleet.spend(apply)
        yield every, total, name


def _bsp(job: _Job) -> Steps:
    return _ddp(job, share=0.0)


def _accumulate(job: _Job) -> Steps:
    return _ddp(job, every=job.settings.accumulate)


def _localsgd(job: _Job) -> Steps:
    every = job.settings.every
    rounds, name = job.dense
    legs, total = job.fleet.legs(rounds), bytes_of(rounds)
    each = job.compute + job.apply
    steps = np.array(split(every, job.compute.tolist(), job.settings.local_steps))
    while True:
        job.fleet.step(each, steps)
        job.fleet.exchange(legs)
        yield every, total, name


def _topk(job: _Job) -> Steps:
    fleet, numel = job.fleet, job.workload.num_params
    k = num_kept(job.settings.density, numel)
    rounds = all_gather(fleet.size, packed_size(k, numel))
    legs, total = fleet.legs(rounds), bytes_of(rounds)
    code = fleet.seconds({"code": packed_code_bytes(k) if fleet.size > 1 else 0.0})
    before = job.compute + fleet.seconds({"select": selection_bytes(numel)}) + code
    after = fleet.seconds({"scatter": scatter_bytes(k * fleet.size)}) + job.apply
    after += (fleet.size - 1) * code  # reading all others' sets
    while True:
        fleet.step(before)
        fleet.exchange(legs)
        fleet.spend(after)
        yield 1, total, "all-gather"


def _gtopk(job: _Job) -> Steps:
    fleet, numel = job.fleet, job.workload.num_params
    k = num_kept(job.settings.density, numel)
    rounds = gtopk_tree(fleet.size, packed_size(k, numel))
    up = len(rounds) // 2
    code = fleet.seconds({"code": packed_code_bytes(k)})
    legs, total = fleet.legs(rounds), bytes_of(rounds)
    before = job.compute + fleet.seconds({"select": selection_bytes(numel)})
    merging = fleet.seconds({"merge": merge_bytes(2 * k)}) + code
    after = fleet.seconds({"scatter": scatter_bytes(k)}) + code + job.apply
    after[0] -= code[0]  # rank 0 has the result as it is, and codes it for the others
    root = np.where(np.arange(fleet.size) == 0, code, 0.0)
    while True:
        fleet.step(before)
        fleet.exchange(legs[:up], work=merging, prepare=code)
        fleet.spend(root)
        fleet.exchange(legs[up:])
        fleet.spend(after)
        yield 1, total, "top-k tree"


SCALED_METHODS: dict[str, tuple[Callable[[_Job], Steps], str]] = {
    "ddp": (_ddp, "plain DDP: the all-reduce beside the backward pass, as well as can be"),
    "bsp": (_bsp, "the all-reduce after the backward pass"),
    "accumulate": (_accumulate, "DDP, one exchange in several backward passes"),
    "topk": (_topk, "all-gather of sparse gradients"),
    "gtopk": (_gtopk, "tree of sparse merges"),
    "localsgd": (_localsgd, "averaging every so many steps"),
}
"""What can be scaled, and what it is."""


def scale(
    workload: Workload,
    cluster: Cluster,
    sizes: Sequence[int],
    *,
    methods: Sequence[str] = ("ddp", "accumulate", "topk", "gtopk", "localsgd"),
    settings: Settings | None = None,
    steps: int = 100,
    seed: int = 0,
) -> Iterator[Scaled]:
    """Simulate steps of each method at each size, one after the other.

    Args:
        workload: what is trained; a measured step time is the fastest node's.
        cluster: what is repeated up to each size, see `grow`.
        sizes: numbers of workers, each 1 or more.
        methods: keys of `SCALED_METHODS`.
        settings: of the methods.
        steps: simulated, 1 or more; a method that exchanges seldom does at least one exchange.
        seed: of the jitter.

    Raises:
        InputError: an unknown method, a size or number of steps below 1.
    """
    settings = settings or Settings()
    if steps < 1:
        raise InputError(f"steps = {steps!r}; allowed: a whole number, 1 or more")
    for method in methods:
        if method not in SCALED_METHODS:
            raise InputError(f"method = {method!r}; {nearest(method, SCALED_METHODS)}")
    for size in sizes:
        grown = grow(cluster, size)
        times = np.array(compute_times(workload, grown))
        for method in methods:
            yield _run(method, _Job(Fleet(grown, seed), workload, settings, times), steps)


def _run(method: str, job: _Job, steps: int) -> Scaled:
    fleet, workload = job.fleet, job.workload
    done, sent, ends, counts, name = 0, 0.0, [0.0], [], ""
    for count, total, algorithm in SCALED_METHODS[method][0](job):
        done, sent, name = done + count, sent + total, algorithm
        ends.append(float(fleet.ready.max()) / 1e9)
        counts.append(count)
        if done >= steps:
            break
    each = np.diff(ends) / np.array(counts)
    samples = workload.batch * fleet.size
    alone = float(np.sum(workload.batch / (job.compute + job.apply)))
    rate = samples * done / ends[-1]
    return Scaled(
        method=method,
        size=fleet.size,
        step_time=ends[-1] / done,
        low=float(np.quantile(each, 0.05)),
        high=float(np.quantile(each, 0.95)),
        waiting=float(np.mean(fleet.waited)) / 1e9 / ends[-1],
        bytes_per_step=sent / fleet.size / done,
        samples_per_second=rate,
        efficiency=rate / alone,
        algorithm=name if fleet.size > 1 else "",
    )


@dataclass(frozen=True)
class _Leg:
    """A round as vectors over its messages; times in ns."""

    src: np.ndarray
    dst: np.ndarray
    latency: np.ndarray
    transfer: np.ndarray
    repeat: int
    segments: int

    @functools.cached_property
    def segment(self) -> np.ndarray:
        """Of each message, the ns for which one of its segments is on the line."""
        return _whole_ns(self.transfer / self.segments / NS)

    @functools.cached_property
    def is_steady_ring(self) -> bool:
        """Everybody sends to the next, and all messages take equally long."""
        return (
            self.repeat > 1
            and len(np.unique(self.latency)) == 1
            and len(np.unique(self.transfer)) == 1
        )


class Fleet:
    """When each worker of a cluster is ready for what comes next.

    Args:
        cluster: one worker per node; changing speeds and rates count by their average.
        seed: of the jitter.

    Attributes:
        ready: nanoseconds by worker, int64.
        waited: nanoseconds that each has waited for messages so far.
    """

    def __init__(self, cluster: Cluster, seed: int = 0):
        self.size = cluster.size
        self.ready = np.zeros(self.size, np.int64)
        self.waited = np.zeros(self.size, np.int64)
        self._cluster = cluster
        self.wire = Wire(cluster)
        self._egress = np.zeros(self.size, np.int64)
        self._ingress = np.zeros(self.size, np.int64)  # when the last message has come in
        self._came = np.zeros(self.size, np.int64)  # when it began to
        self._jitter = Jitter(cluster, seed)
        self._steps = np.zeros(self.size, np.int64)
        self._pace = np.ones(self.size)  # of the step that each is in

    def seconds(self, moved: Mapping[str, float]) -> np.ndarray:
        """Seconds that each worker takes for so many bytes of each kind of memory-bound work."""
        return np.array([memory_time(node, **moved) for node in self._cluster.nodes])

    def step(self, seconds: np.ndarray, count: int | np.ndarray = 1) -> None:
        """Every worker takes steps, one after the other, and computes in each for so long, (P,).

        Args:
            seconds: without jitter, of one step.
            count: of steps, of all workers or (P,).
        """
        self.ready += _whole_ns(seconds * (self._paces(count) if self._jitter.any else count))

    def _paces(self, count: int | np.ndarray) -> np.ndarray:
        """Begin so many steps; the sum of their factors."""
        total, left = np.zeros(self.size), np.broadcast_to(count, self.size)
        for done in range(int(left.max())):
            at_work = left > done
            self._steps += at_work
            for step in np.unique(self._steps[at_work]).tolist():
                here = at_work & (self._steps == step)
                self._pace[here] = self._jitter.of(step)[here]
            total += self._pace * at_work
        return total

    def spend(self, seconds: np.ndarray) -> None:
        """Every worker computes for so long, (P,), and still belongs to the same step."""
        self.ready += _whole_ns(seconds * self._pace)

    def legs(self, rounds: Sequence[Round]) -> list[_Leg]:
        """Rounds made ready for `exchange`; worth keeping."""
        return [self._leg(each) for each in rounds]

    def _leg(self, each: Round) -> _Leg:
        messages = list(self.wire.messages(each))
        columns = list(zip(*messages, strict=True)) if messages else [(), (), (), ()]
        return _Leg(
            np.array(columns[0], np.int64),
            np.array(columns[1], np.int64),
            np.round(np.array(columns[2]) * NS).astype(np.int64),
            _whole_ns(np.array(columns[3])),
            each.repeat,
            each.segments,
        )

    def exchange(
        self,
        legs: Iterable[_Leg],
        work: np.ndarray | None = None,
        prepare: np.ndarray | None = None,
        ahead: np.ndarray | None = None,
    ) -> None:
        """Everybody posts, waits and goes on, round by round.

        Args:
            legs: of `legs`.
            work: seconds, (P,), that who has received computes before the next round.
            prepare: seconds, (P,), that who sends computes first.
            ahead: seconds, (P,), by which the exchange may begin before the worker is ready, beside
                what it still computes.
        """
        free = self.ready.copy()
        if ahead is not None:
            self.ready = self.ready - np.floor(ahead * self._pace * NS).astype(np.int64)
        begun = self.ready.copy()
        busy = np.zeros(self.size, np.int64)
        for leg in legs:
            if leg.is_steady_ring:
                self._ring(leg)
                continue
            if leg.segments > 1:
                self._segmented(leg)
                continue
            for _ in range(leg.repeat):
                if prepare is not None:
                    self._compute(leg.src, prepare, busy)
                self._round(leg)
                if work is not None:
                    self._compute(leg.dst, work, busy)
        self.waited += np.maximum(self.ready - np.maximum(free, begun) - busy, 0)
        if ahead is not None:
            self.ready = np.maximum(self.ready, free)

    def _compute(self, who: np.ndarray, seconds: np.ndarray, busy: np.ndarray) -> None:
        extra = _whole_ns(seconds[who] * self._pace[who])
        self.ready[who] += extra
        busy[who] += extra

    def _round(self, leg: _Leg) -> None:
        src, dst = leg.src, leg.dst
        start = np.maximum(self.ready[src], self._egress[src])
        self._egress[src] = start + leg.transfer
        first = start + leg.latency
        # One that has gone in before the last round's came at all doesn't wait for that.
        busy = first + leg.transfer > self._came[dst]
        begin = np.where(busy, np.maximum(first, self._ingress[dst]), first)
        arrived = begin + leg.transfer
        self._came[dst] = np.where(busy, begin, self._came[dst])
        self._ingress[dst] = np.maximum(self._ingress[dst], arrived)
        self.ready[dst] = np.maximum(self.ready[dst], arrived)

    def _segmented(self, leg: _Leg) -> None:
        """All rounds of messages in segments, each of which goes on when it has come."""
        src, dst, transfer = leg.src, leg.dst, leg.segment
        here = [self.ready.copy() for _ in range(leg.segments)]
        for _ in range(leg.repeat):
            for came in here:
                start = np.maximum(came[src], self._egress[src])
                self._egress[src] = start + transfer
                begin = np.maximum(start + leg.latency, self._ingress[dst])
                self._came[dst], self._ingress[dst] = begin, begin + transfer
                came[dst] = np.maximum(came[dst], begin + transfer)
        self.ready = np.maximum(self.ready, here[-1])

    def _ring(self, leg: _Leg) -> None:
        """All rounds of a ring at once. With S segments, T the time of one on the line and L the
        latency, segment s of round r of worker i begins at
        max over j <= r of begin(i-j) + (r·S + s)·T + j·(L - (S - 1)·T): a packet waits for the one
        before it or, j times, has come from the worker before."""
        latency, transfer = int(leg.latency[0]), int(leg.segment[0])
        others = (leg.segments - 1) * transfer
        step = int(leg.dst[0] - leg.src[0])  # to whom worker 0 sends
        begin = np.empty(self.size, np.int64)
        begin[leg.src] = np.maximum(self.ready[leg.src], self._egress[leg.src])
        last = _window_max(begin, leg.repeat, latency - others, step)
        last += (leg.repeat * leg.segments - 1) * transfer
        self._egress = last + transfer
        arrived = np.roll(last, step) + latency + transfer
        self._ingress, self._came = arrived, arrived - transfer
        self.ready = np.maximum(self.ready, arrived)


def _whole_ns(seconds: np.ndarray) -> np.ndarray:
    """Rounded up, but not for what is only the last bit of a division."""
    return np.ceil(seconds * NS - 1e-4).astype(np.int64)


def _window_max(values: np.ndarray, width: int, slope: int, step: int) -> np.ndarray:
    """max over 0 <= j < width of values[i - j·step] + j·slope, the indices going round."""
    found, have = values.copy(), 1
    while have < width:
        more = min(have, width - have)
        found = np.maximum(found, np.roll(found, more * step) + more * slope)
        have += more
    return found

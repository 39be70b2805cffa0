"""A method's own program, timed on the virtual cluster: what a step takes once it is under way.

Each method runs twice, some steps and some more; what the second run has more than the first is
what those steps took. So first steps (that look at the order of gradients, or choose messages) and
last ones count nowhere. Methods with long periods run once, one period: they begin each together.
Speeds and rates that change over time count by their average: else methods with longer first steps
would be looked at in another hour.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from thinwire.cluster import Trace
from thinwire.cluster.spec import node_joules
from thinwire.errors import InputError
from thinwire.methods import Method, build_method
from thinwire.planner.predict import Prediction, make_row, split
from thinwire.planner.rounds import Cost, Wire
from thinwire.planner.timed import Load, Pace, TimedBody, paces_of, with_extra
from thinwire.planner.workload import Workload, compute_times, extra_times, mean_of
from thinwire.wire.base import Comm
from thinwire.wire.virtual import World
from thinwire.wire.virtual.world import LinkModel
from thinwire.worker import Batch, Plan, Server, Worker
from thinwire.worker.plan import sites_of

if TYPE_CHECKING:
    from thinwire.cluster import Cluster, Node


_AVERAGED = 8
"""Steps that are averaged where chance has a part in them; of all methods, which then meet the same
jitter."""

_LATE = 32
"""Steps that are averaged where workers don't wait for each other."""

_UNALIGNED = 8
"""Periods that are averaged where rounds run beside the steps. The two runs end at different places
of a round, so their closing rounds don't cancel, and must be a small part of the difference."""


@dataclass(frozen=True, kw_only=True)
class Scene:
    """What is simulated, where.

    Args:
        cluster: one worker per node.
        load: of the model.
        paces: of its nodes, for batches of `batch`.
        batch: samples per worker and step.
        shares: samples of a step by worker, where they are not all `batch`.
        link_model: of the network, see `wire/virtual/network.py`.
        seed: of jitter.
    """

    cluster: Cluster
    load: Load
    paces: tuple[Pace, ...]
    batch: int
    shares: tuple[int, ...] = ()
    link_model: LinkModel = "fair"
    seed: int = 0

    @staticmethod
    def of(workload: Workload, cluster: Cluster, load: Load) -> Scene:
        """With the compute times of a workload.

        Raises:
            InputError: step times that do not fit the cluster, a model of another size.
        """
        if load.numel != workload.num_params:
            raise InputError(
                f"the model's table has {load.numel} parameters, the workload "
                f"{workload.num_params}: both must describe the same model"
            )
        times, paces = compute_times(workload, cluster), []
        for seconds, node in zip(times, cluster.nodes, strict=True):
            extra = extra_times(workload, node) if workload.layers else []
            nominal = seconds * mean_of(node.speed) / node.slowdown - sum(map(sum, extra))
            paces.append(with_extra(load, paces_of(load, [nominal])[0], extra))
        return Scene(cluster=cluster, load=load, paces=tuple(paces), batch=workload.batch)

    @property
    def seconds(self) -> list[float]:
        """Of a step's computation, by node, at the average speed of each."""
        return [
            (sum(pace.forward) + sum(pace.backward)) * node.slowdown / mean_of(node.speed)
            for pace, node in zip(self.paces, self.cluster.nodes, strict=True)
        ]

    def of_row(self, row: Prediction) -> Scene:
        """The same on the machines of a plan's row, with its batches."""
        nodes = row.nodes or range(self.cluster.size)
        paces = tuple(self.paces[i] for i in nodes)
        scene = replace(self, cluster=self.cluster.select(nodes), paces=paces)
        return replace(scene, shares=tuple(split(self.batch, scene.seconds, row.split)))

    def shares_of(self, num_workers: int) -> tuple[int, ...]:
        """Samples of a step by worker."""
        return self.shares if len(self.shares) == num_workers else (self.batch,) * num_workers

    @property
    def random(self) -> bool:
        """Whether chance has a part in a step's length."""
        return bool(self.cluster.latency_jitter or any(n.jitter for n in self.cluster.nodes))


def simulate(
    scene: Scene,
    method: str | Method,
    settings: Mapping[str, Any] | None = None,
    *,
    check: Callable[[], None] | None = None,
) -> Prediction:
    """One method's step, by its own program.

    Args:
        scene: what is simulated, where.
        method: a name in `METHODS`, or `module:Class`; or a method.
        settings: of the method, where it is named.
        check: called before every step of every worker; what it raises ends the simulation.

    Raises:
        InputError: an unknown method or setting.
        ThinwireError: the program failed.
    """
    built = build_method(method, settings or {}) if isinstance(method, str) else method
    name = method if isinstance(method, str) else type(method).__name__
    first, more = _lengths(built, scene.random)
    few = _run(scene, built, first, check, first) if first else _Totals()
    many = _run(scene, built, first + more, check, first)
    row = _row(scene, many.per_step(few, more), name, settings or {})
    return replace(row, steps=more, period=built.period, lossy=not built.exact)


class _OutOfTimeError(Exception):
    """A simulation has to end."""


def simulate_until(
    scene: Scene,
    method: str | Method,
    settings: Mapping[str, Any] | None = None,
    *,
    until: float,
) -> Prediction | None:
    """`simulate`, or None once `time.monotonic()` has passed `until`."""

    def check() -> None:
        if time.monotonic() > until:
            raise _OutOfTimeError

    try:
        check()
        return simulate(scene, method, settings, check=check)
    except Exception as error:  # raised by a worker, it comes wrapped
        if isinstance(error, _OutOfTimeError) or isinstance(error.__cause__, _OutOfTimeError):
            return None
        raise


def trace(
    scene: Scene, method: str, settings: Mapping[str, Any], steps: int
) -> tuple[list[int], list[tuple[int, str, float, float]]]:
    """What every worker does in some steps, once they are like all others.

    Args:
        scene: what is simulated, where.
        method: a name in `METHODS`, or `module:Class`.
        settings: of the method.
        steps: so many, and more where its period asks for it.

    Returns:
        The node of each worker; (rank, "compute", "wait" or "send", start, end) in seconds after
        the first of these steps began.
    """
    built = build_method(method, settings)
    first, least = _lengths(built, random=False)
    few = _run(scene, built, first, None, first) if first else _Totals()
    more = _up_to_whole(steps, built.period) if first else max(steps, least)
    many = _run(scene, built, first + more, None, first, traced=True)
    spans = [
        (rank, what, start / 1e9 - few.elapsed, end / 1e9 - few.elapsed)
        for rank, what, start, end, *_ in many.spans
    ]
    return _placement(scene, built), spans


def _lengths(method: Method, random: bool) -> tuple[int, int]:
    """Steps of the first run, and by how many the second is longer: whole periods each."""
    period, counted = method.period, 2
    if method.sample_steps:
        return _up_to_whole(method.alike_after, period), _up_to_whole(method.sample_steps, period)
    if method.steps_together and not method.traits.synchronous:
        return period, _UNALIGNED * period
    if not method.traits.synchronous:
        counted = _LATE
    elif random:
        counted = _AVERAGED
    if method.traits.kind == "overlapped" and not random:
        counted //= 2  # which take longer to simulate
    once = period >= _AVERAGED and method.alike_after < period
    first = 0 if once else _up_to_whole(method.alike_after, period)
    return first, _up_to_whole(counted, period)


def _up_to_whole(steps: int, period: int) -> int:
    return -(-steps // period) * period


def _placement(scene: Scene, method: Method) -> list[int]:
    """The node of each worker."""
    seconds = scene.seconds
    alone = method.traits.workers == "fastest"
    return [seconds.index(min(seconds))] if alone else list(range(scene.cluster.size))


def _run(
    scene: Scene,
    method: Method,
    steps: int,
    check: Callable[[], None] | None,
    uncounted: int,
    traced: bool = False,
) -> _Totals:
    """Simulate steps, of which the first so many are not looked at."""
    seconds, placement = scene.seconds, _placement(scene, method)
    plan = Plan(
        shares=scene.shares_of(len(placement)),
        steps=steps,
        speeds=tuple(min(seconds) / seconds[i] for i in placement),
        sites=sites_of(scene.cluster, placement),
        rates=scene.cluster.rates(placement),
        seed=scene.seed,
        eval_every=steps + 1,
        evaluate_at=method.traits.evaluate_at,
    )
    num_servers = method.servers(len(placement))
    world = World(
        _steady(scene.cluster),
        placement=placement,
        num_servers=num_servers,
        server_nodes=scene.cluster.server_nodes(num_servers),
        link_model=scene.link_model,
        seed=scene.seed,
        trace=traced,
    )
    world.jitter.before = uncounted
    samples = [0] * len(placement)
    ends: dict[int, tuple[float, dict[str, float]]] = {}

    def body(comm: Comm) -> TimedBody:
        pace = scene.paces[world.endpoints[comm.rank].node]
        return TimedBody(scene.load, pace, scene.batch, plan, comm, check)

    def program(comm: Comm) -> None:
        worker = (_Sampled if method.sample_steps else Worker)(comm, body(comm))
        comm.meter.phases.restart()
        method.worker(worker)
        worker.finish()
        samples[comm.rank] = worker.steps * plan.shares[comm.rank]
        if isinstance(worker, _Sampled) and worker.end:
            ends[comm.rank] = worker.end

    world.run(program, lambda comm: method.server(Server(comm, body(comm))))
    points, pairs = world.endpoints, defaultdict[tuple[int, int], float](float)
    for point in points:
        for peer, meter in point.meter.peers.items():
            if peer >= 0 and meter.sent:
                pairs[point.node, points[peer].node] += meter.sent
    if len(ends) < len(placement):
        ends = {i: (world.elapsed, points[i].meter.phases.seconds()) for i in range(len(placement))}
    return _Totals(
        elapsed=max(seconds for seconds, _ in ends.values()),
        busy={point.node: world.processors[point.node].busy_ns / 1e9 for point in points},
        pairs=pairs,
        phases={rank: ends[rank][1] for rank in sorted(ends)},
        samples=dict(enumerate(samples)),
        spans=world.spans or (),
    )


class _Sampled(Worker):
    """Notes time and phases after its last step: where workers drift apart, a closing exchange
    takes another time in each run, and would not cancel in the difference."""

    end: tuple[float, dict[str, float]] | None = None

    def batches(self, steps: float | None = None) -> Iterator[Batch]:
        yield from super().batches(steps)
        self.end = self.comm.now(), self.comm.meter.phases.seconds()


def _steady(cluster: Cluster) -> Cluster:
    """What changes over time at its average, and every machine always there."""

    def steady(node: Node) -> Node:
        traces = {key: getattr(node, key) for key in ("speed", "egress_scale", "ingress_scale")}
        means = {k: Trace(times=(0.0,), values=(mean_of(v),)) for k, v in traces.items() if v}
        return replace(node, away=(), **means)

    return replace(cluster, nodes=tuple(map(steady, cluster.nodes)))


@dataclass
class _Totals:
    """What a run came to: seconds by node or phase, bytes by pair of nodes, samples by worker."""

    elapsed: float = 0.0
    busy: Mapping[int, float] = field(default_factory=dict)
    pairs: Mapping[tuple[int, int], float] = field(default_factory=dict)
    phases: Mapping[int, Mapping[str, float]] = field(default_factory=dict)
    samples: Mapping[int, float] = field(default_factory=dict)
    spans: Sequence[tuple[int, str, int, int, int, int]] = ()

    def per_step(self, shorter: _Totals, steps: int) -> _Totals:
        """What each of the steps took that this run has more than a shorter one."""

        def more(a: Mapping[Any, float], b: Mapping[Any, float]) -> dict[Any, float]:
            return {key: (value - b.get(key, 0.0)) / steps for key, value in a.items()}

        return _Totals(
            (self.elapsed - shorter.elapsed) / steps,
            more(self.busy, shorter.busy),
            more(self.pairs, shorter.pairs),
            {rank: more(own, shorter.phases.get(rank, {})) for rank, own in self.phases.items()},
            more(self.samples, shorter.samples),
        )


def _row(scene: Scene, step: _Totals, name: str, settings: Mapping[str, Any]) -> Prediction:
    phases, size = list(step.phases.values()), len(step.phases)
    # On uneven links workers end at different times, and packets are still under way then: a
    # worker's waits are a part of its own time, not of the run's.
    waits = [step.elapsed * max(0.0, e.get("wait", 0.0)) / sum(e.values()) for e in phases]
    exposed, samples = min(waits), sum(scene.shares_of(size))
    busiest = phases[waits.index(exposed)]
    transfer = Wire(scene.cluster).busiest(step.pairs.items())
    joules, price = _joules(scene.cluster, step), _price(scene.cluster, step)
    return make_row(
        name,
        settings,
        scene.seconds[:size],
        samples / size,
        compute=busiest.get("compute", 0.0),
        overhead=sum(busiest.get(key, 0.0) for key in ("select", "encode", "send", "merge")),
        update=busiest.get("apply", 0.0),
        cost=Cost(max(0.0, exposed - transfer), transfer, sum(step.pairs.values())),
        exposed=exposed,
        step_time=step.elapsed,
        shares=tuple(each / sum(step.samples.values()) for each in step.samples.values()),
        computing=tuple(each.get("compute", 0.0) for each in phases),
        waiting=sum(waits) / size / step.elapsed,
        joules_per_sample=joules and joules / samples,
        price_per_sample=price and price / samples,
    )


def _price(cluster: Cluster, step: _Totals) -> float | None:
    """Of the nodes in use, and of bytes from one site to another."""
    prices = [cluster.nodes[i].price for i in step.busy]
    if None in prices:
        return None
    total = step.elapsed / 3600.0 * sum(filter(None, prices))
    for pair, nbytes in step.pairs.items():
        if site := cluster.path_sites(*pair)[0]:
            total += (site.traffic_price or 0.0) * nbytes / 1e9
    return total


def _joules(cluster: Cluster, step: _Totals) -> float | None:
    """Of the nodes in use, their idle time included."""
    total = 0.0
    for i, busy in step.busy.items():
        node = cluster.nodes[i]
        if node.power_idle is None or node.power_busy is None:
            return None
        sent, got = (sum(n for pair, n in step.pairs.items() if pair[end] == i) for end in (0, 1))
        own, network = node_joules(node, step.elapsed, busy, sent, got)
        total = total + own + network
    return total

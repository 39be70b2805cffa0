"""The only wiring: from settings to programs on a virtual cluster or on real processes."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any

from thinwire.cluster import Cluster, Node
from thinwire.cluster.spec import node_joules
from thinwire.errors import InputError
from thinwire.loop.runtime import Runner
from thinwire.methods import Auto, Continuous, DiLoCo, Method, build_method
from thinwire.methods._fitting import Facts, fitted, name_of
from thinwire.methods.table import settings_of
from thinwire.optim import scale_lr
from thinwire.planner.advise import advice_for
from thinwire.planner.kinds import kind_of_task
from thinwire.planner.rule import Advice
from thinwire.planner.workload import compute_times, workload_of_task
from thinwire.report.record import End, Line, Run
from thinwire.report.writer import RunWriter, Totals, columns
from thinwire.run.elastic import Member, RollCall
from thinwire.run.elastic.away import check_away, pause_while_away
from thinwire.run.settings import Assigned, MethodSpec, TrainSettings, WireSettings
from thinwire.wire.base import Comm
from thinwire.wire.faults import FaultPlan
from thinwire.wire.meter import Meter
from thinwire.wire.virtual import World
from thinwire.worker import Group, Learner, Optimizer, Plan, Replica, Server, Worker
from thinwire.worker.batches import SampleStream, split_batch
from thinwire.worker.parts import OwnSamples, Samples, coverage, parts_of
from thinwire.worker.plan import sites_of
from thinwire.worker.server import Taken

if TYPE_CHECKING:
    import torch

    from thinwire.tasks import Task

__all__ = [
    "Done",
    "Emit",
    "Job",
    "Programs",
    "bad_end",
    "joules_of",
    "resolve_auto",
    "run_virtual",
    "summary",
]

Emit = Callable[[Line], None]

MAX_STEP_LINES = 200
"""Training-loss lines of one run in the record."""


@dataclass(frozen=True, kw_only=True)
class Job:
    """One run: a method with a seed on a cluster.

    Args:
        run: its id in the record.
        label: what tables call the method; groups the seeds.
        name: the method as given, for the record.
        method: the method.
        cluster: where it runs.
        train: how it learns.
        wire: how messages travel.
        seed: of everything random.
        timeline: whether spans are kept.
        faults: what goes wrong.
        advice: by which `auto` chose the method.
        note: for the record, and so for the remarks under a comparison's table.
    """

    run: str
    label: str
    name: str
    method: Method
    cluster: Cluster
    train: TrainSettings
    wire: WireSettings = field(default_factory=WireSettings)
    seed: int = 0
    timeline: bool = False
    faults: FaultPlan | None = None
    advice: Advice | None = None
    note: str = ""

    def __post_init__(self) -> None:
        nodes = self.cluster.nodes
        if any(node.away for node in nodes):
            servers = self.cluster.server_nodes(self.num_servers) or [0] * self.num_servers
            staying = [nodes[i] for i in ([0] if self.regroups else servers)]
            elastic = self.wire.losses == "elastic" and self.method.traits.elastic
            check_away([nodes[i] for i in self.placement], staying, may_leave=elastic)

    @staticmethod
    def of(spec: MethodSpec, assigned: Assigned, cluster: Cluster, seed: int) -> Job:
        """The run of a method as it was named, with the settings that `assign` gave it."""
        return Job(
            run=f"{spec.label}/{seed}",
            label=spec.label,
            name=spec.name,
            method=assigned.method,
            cluster=cluster,
            train=assigned.train,
            wire=assigned.wire,
            seed=seed,
        )

    @property
    def regroups(self) -> bool:
        """Whether the method is restarted among those who are there, see `thinwire.run.elastic`."""
        return self.wire.losses == "elastic" and self.method.traits.elastic and not self.num_servers

    @property
    def placement(self) -> list[int]:
        """The cluster node of each worker."""
        if self.method.traits.workers == "fastest":
            staying = [i for i, node in enumerate(self.cluster.nodes) if not node.away]
            if 0 < len(staying) < self.cluster.size:
                return [max(staying, key=self.cluster.relative_speeds().__getitem__)]
            return [self.cluster.fastest()]
        return list(range(self.cluster.size))

    @property
    def num_servers(self) -> int:
        """Servers that the method has here."""
        return self.method.servers(len(self.placement))

    @property
    def speeds(self) -> tuple[float, ...]:
        """Each worker's nominal speed, as a fraction of the fastest node's."""
        speeds = self.cluster.relative_speeds()
        return tuple(speeds[i] for i in self.placement)

    @property
    def shares(self) -> tuple[int, ...]:
        """Each worker's samples in a step.

        Raises:
            InputError: `train.split` has too many or too few numbers.
        """
        train, size = self.train, len(self.placement)
        weights = self.speeds if train.split == "by_speed" else None
        if train.proportions and self.method.traits.workers == "all":
            weights = train.proportions
            if len(weights) != size:
                raise InputError(
                    f"train.split = {train.split!r}: give one number for each of the {size} workers"
                )
        return split_batch(train.batch * size, weights, size)

    def plan(self, num_train: int) -> Plan:
        """How much there is to do with a training set of that size."""
        train = self.train
        global_batch = train.batch * len(self.placement)
        steps = max(1, round(train.epochs * num_train / global_batch))
        return Plan(
            shares=self.shares,
            steps=steps,
            speeds=self.speeds,
            sites=sites_of(self.cluster, self.placement),
            rates=self.cluster.rates(self.placement),
            optimizer=Optimizer(
                name=train.optimizer,
                lr=scale_lr(train.lr, global_batch, train.lr_batch or global_batch),
                momentum=train.momentum,
                weight_decay=train.weight_decay,
                warmup=train.warmup,
                decay=train.decay,
            ),
            seed=self.seed,
            eval_every=max(1, steps // train.evals),
            evaluate_at=self.method.traits.evaluate_at,
            log_every=max(1, -(-steps // MAX_STEP_LINES)),
        )

    def run_line(self, mode: str, num_params: int, nodes: list[str]) -> Run:
        """The record's line for its beginning."""
        return Run(
            run=self.run,
            label=self.label,
            method=self.name,
            seed=self.seed,
            mode=mode,
            settings={
                "method": asdict(self.method),
                "train": asdict(self.train),
                "wire": asdict(self.wire),
            },
            nodes=nodes,
            num_params=num_params,
            wire_model=self.wire.link_model if mode == "virtual" else "",
        )


def resolve_auto(job: Job, task: Task) -> Job:
    """The job with the planner's advice for its cluster in the place of `auto`."""
    if not isinstance(job.method, Auto):
        return job

    workload = workload_of_task(task, task.name, job.train.batch)
    plan = job.plan(task.num_train)
    factors: tuple[float, ...] = ()
    # Under "by_speed" the advice goes by the times of equal batches. Stored runs need that: a
    # resumed run asks for the advice again, and must get the method of its checkpoint.
    if job.train.proportions:
        factors = tuple(share / job.train.batch for share in plan.shares)
        times = zip(compute_times(workload, job.cluster), plan.shares, strict=True)
        step_times = tuple(seconds * share / job.train.batch for seconds, share in times)
        workload = replace(workload, step_times=step_times)
    steps, optimizer = job.method.steps or plan.steps, plan.optimizer
    kind = kind_of_task(task, optimizer.name, optimizer.lr)
    by_speed = job.train.split == "equal" and job.method.pace != "equal"
    # `continuous` sends packets of its own, and its workers can't restart after a loss.
    is_elastic = job.wire.losses == "elastic"
    may_stream = job.wire.collectives == "written" or is_elastic
    advice = advice_for(
        workload,
        job.cluster,
        lambda option: may_stream or option.method != "continuous",
        by_speed=by_speed and not is_elastic,
        batch_factors=factors,
        **kind.fields(steps),
    )
    facts = Facts(ranks=job.cluster.size, steps=steps, rate=kind.rate, embeddings=kind.embeddings)
    if advice.best.method != "continuous":
        method = build_method(advice.best.method, {})
    elif is_elastic:
        method = fitted(DiLoCo, facts)
    else:
        method = replace(fitted(Continuous, facts), pace=job.method.pace)
    best = replace(advice.best, method=name_of(type(method)), settings=settings_of(method))
    return replace(job, method=method, advice=replace(advice, best=best))


@dataclass(frozen=True, kw_only=True)
class Done:
    """What a program leaves: a digest of its parameters; a worker's steps, or what a server has
    taken. A worker that has died or left leaves an empty digest."""

    digest: str
    steps: int = 0
    taken: Taken | None = None


class Programs:
    """A job's worker and server programs for any comm, and the lines they log.

    Args:
        job: the run.
        learner: its task.
        plan: how much there is to do.
        emit: takes the record's lines.
        group: torch.distributed's collectives, to be used instead of our own.
        begin: called by each worker when the method is about to begin; may block.
        device: of the replicas; None is the one that the task makes its model on.
    """

    def __init__(
        self,
        job: Job,
        learner: Learner,
        plan: Plan,
        emit: Emit,
        group: Group | None = None,
        begin: Callable[[Worker, Replica], None] = lambda worker, replica: None,
        device: torch.device | None = None,
    ):
        self.job = job
        self.learner = learner
        self.plan = plan
        self._record = RunWriter(job.run, emit)
        self._group = group
        self._begin = begin
        self._device = device
        self._stream, self._coverage = _samples(job, learner)

    def runner(self, comm: Comm) -> Runner:
        """A worker's runner, ready for `train`. May block."""
        replica, regroups = self._replica(comm), self.job.regroups
        node = self.job.cluster.nodes[self.job.placement[comm.rank]]
        if self._coverage and comm.rank == 0:
            self._record.note(0.0, self._coverage)
        if self.job.note and comm.rank == 0:
            self._record.note(0.0, self.job.note)
        if self.job.advice and comm.rank == 0:
            self._record.note(0.0, self.job.advice.announcement)
        if node.away and not regroups:
            replica.before_batch = lambda _: pause_while_away(comm, node)
        runner = Runner(self.job.method, replica, self._stream, None if regroups else self._group)
        self._begin(runner.worker, replica)
        return runner

    def train(
        self,
        runner: Runner,
        roll: RollCall | None = None,
        agreed: Callable[[Worker, int], None] | None = None,
    ) -> Done:
        """Run a worker to the end. Blocks.

        Args:
            runner: from `runner`.
            roll: for a run that regroups.
            agreed: called with the worker and the steps done wherever a checkpoint may be saved.
        """
        replica, phases = runner.body, runner.body.comm.meter.phases
        assert isinstance(replica, Replica)
        phases.restart()
        if roll is None:
            runner.run(agreed and (lambda: agreed(runner.worker, runner.steps)))
            runner.worker.finish()
            stayed, steps = True, runner.worker.begun
        else:
            member = Member(replica, self._stream, roll, self.job.wire.roll_call)
            member.agreed = agreed
            stayed, steps = member.drive(runner), member.begun
        phases.stop()
        return Done(digest=replica.digest if stayed else "", steps=steps)

    def worker(self, comm: Comm) -> Done:
        """Runs the method on a worker."""
        if self.job.regroups:
            return self.member(comm, RollCall(comm, self.job.cluster.nodes, self.note_of(comm)))
        return self.train(self.runner(comm))

    def member(
        self, comm: Comm, roll: RollCall, agreed: Callable[[Worker, int], None] | None = None
    ) -> Done:
        """Runs the method on a worker of a run that regroups."""
        return self.train(self.runner(comm), roll, agreed)

    def note_of(self, comm: Comm) -> Callable[[str], None]:
        """What puts a text into the record."""
        return lambda text: self._record.note(comm.now(), text)

    def server(self, comm: Comm) -> Done:
        """Runs the method on a server."""
        replica = self._replica(comm)
        server = Server(comm, replica)
        self.job.method.server(server)
        return Done(digest=replica.digest, taken=server.taken)

    def _replica(self, comm: Comm) -> Replica:
        record, meter = self._record, comm.meter
        values: dict[str, float] = {}

        def log(kind: str, given: dict[str, Any]) -> None:
            if kind == "eval":
                record.evaluation(time=comm.now(), sent=meter.sent, **given)
            elif kind == "values" and comm.rank:
                record.values(comm.rank, comm.step, comm.now(), given)
            elif kind == "values":
                values.update(given)
            elif comm.rank == 0:
                now = comm.now()  # first: it charges the work that is still owed
                so_far = {"sent": meter.sent, "computed": meter.phases.so_far()["compute"] / 1e9}
                record.step(comm.step, now, given["loss"], values=dict(values), **so_far)
                values.clear()

        return Replica(self.learner, self.plan, comm, log, self._device)


def _samples(job: Job, learner: Learner) -> tuple[Samples, str]:
    if not job.train.parts:
        return SampleStream(learner.num_train, job.seed), ""
    parts = parts_of(job.train.parts, learner.train_data()[1], job.cluster.size, job.seed)
    note = coverage(job.train.parts, parts, learner.num_train)
    return OwnSamples([parts[i] for i in job.placement], job.seed), note


def run_virtual(job: Job, learner: Learner, emit: Emit) -> End:
    """Run a job on the virtual cluster, emitting the record's lines.

    Raises:
        ThinwireError: whatever ended it; an `End` line that says so has been emitted.
    """
    began = time.perf_counter()
    plan = job.plan(learner.num_train)
    programs = Programs(job, learner, plan, emit)
    nodes = [job.cluster.nodes[i].name for i in job.placement]
    world = World(
        job.cluster,
        placement=job.placement,
        num_servers=job.num_servers,
        server_nodes=job.cluster.server_nodes(job.num_servers),
        link_model=job.wire.link_model,
        losses=job.wire.losses,
        faults=job.faults,
        seed=job.seed,
        trace=job.timeline,
    )
    num_params = sum(p.numel() for p in learner.model().parameters())
    emit(job.run_line("virtual", num_params, nodes))
    try:
        done = world.run(programs.worker, programs.server)
    except BaseException as error:
        ends = world.endpoints
        steps = max(e.step for e in ends[: len(nodes)]) - 1
        meters = [e.meter for e in ends]
        wall = time.perf_counter() - began
        emit(bad_end(job, error, meters, steps=steps, time=world.elapsed, wall=wall))
        raise
    done = [done[e.rank] or Done(digest="", steps=e.step) for e in world.endpoints]
    record = RunWriter(job.run, emit)
    record.timeline(world.spans or [], len(nodes))
    return record.end(
        world.elapsed,
        joules=joules_of(world, job.placement),
        wall=time.perf_counter() - began,
        **summary(job, plan, [e.meter for e in world.endpoints], done),
    )


def summary(
    job: Job, plan: Plan, meters: Sequence[Meter | Totals], done: Sequence[Done]
) -> dict[str, Any]:
    """The fields of an `End` line that meters and programs give, those of all endpoints."""
    size = len(plan.shares)
    digests = [each.digest for each in done]
    return {
        "steps": plan.steps,
        "samples": plan.samples,
        **_totals(meters, size),
        "digest": digests[-1] if len(done) > size else digests[0],
        "agree": not job.method.traits.agree or len(set(digests[:size]) - {""}) == 1,
        "own_steps": [each.steps for each in done[:size]],
        **_taken([each.taken for each in done if each.taken is not None], size),
    }


def _taken(servers: Sequence[Taken], size: int) -> dict[str, Any]:
    """By worker; servers with parts of one model get as many commits each."""
    if not servers:
        return {}
    commits = [sum(s.commits[r] for s in servers) for r in range(size)]
    staleness = [sum(s.staleness[r] for s in servers) for r in range(size)]
    return {
        "commits": [max(s.commits[r] for s in servers) for r in range(size)],
        "staleness": [age / max(1, count) for age, count in zip(staleness, commits, strict=True)],
        "stalest": [max(s.stalest[r] for s in servers) for r in range(size)],
    }


def _totals(meters: Sequence[Meter | Totals], size: int) -> dict[str, Any]:
    """The fields that meters give: of `size` workers, then of servers."""
    workers = [Totals.of(m) if isinstance(m, Meter) else m for m in meters[:size]]
    return {**columns(workers), "server_sent": sum(m.sent for m in meters[size:])}


def bad_end(
    job: Job,
    error: BaseException,
    meters: list[Meter],
    *,
    steps: int,
    time: float,
    wall: float,
    rank: int = -1,
) -> End:
    """The line for a run that failed or was stopped: what is known by then.

    Args:
        job: the run.
        error: what ended it; an `Exception` is a failure, anything else an interruption.
        meters: of the workers that are known, rank 0 first, then of servers.
        steps: done.
        time: seconds on the run's own clock.
        wall: real seconds.
        rank: whose failure it is where the error names nobody.
    """
    totals = _totals(meters, len(job.placement))
    return RunWriter(job.run).end(time, (), error, rank, steps=max(steps, 0), wall=wall, **totals)


def joules_of(world: World, placement: list[int]) -> list[float]:
    """Energy of each node in use, idle time included; empty where the cluster states no power."""
    nodes = [world.cluster.nodes[i] for i in placement]
    if any(node.power_idle is None for node in nodes):
        return []
    return [_node_joules(world, i, node) for i, node in zip(placement, nodes, strict=True)]


def _node_joules(world: World, index: int, node: Node) -> float:
    meters = [e.meter for e in world.endpoints if e.node == index]
    sent, received = sum(m.sent for m in meters), sum(m.received for m in meters)
    busy = world.processors[index].busy_ns / 1e9
    own, network = node_joules(node, world.elapsed, busy, sent, received)
    return own + network

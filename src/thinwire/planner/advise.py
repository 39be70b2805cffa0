"""A plan: the rule's advice beside the other methods, held against memory, targets and deadlines.

`rule.advise` chooses the method, as it does for `method="auto"`. A plan adds what a running script
can't do: leave machines out, and aim at money, energy or a deadline.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import permutations
from typing import Any, TypeAlias

from thinwire.cluster import Cluster
from thinwire.planner.explain import explained
from thinwire.planner.machines import WORTH, delivered, left_out, links_measured, subsets
from thinwire.planner.memory import able_nodes, memory_by_node, state_of
from thinwire.planner.predict import (
    METHODS,
    Prediction,
    Settings,
    compared,
    formula,
    make_row,
    split,
    update_times,
)
from thinwire.planner.result import Objective, Plan
from thinwire.planner.rounds import Cost, Wire
from thinwire.planner.rule import TOLERANCE, Advice, Option, Situation, advise
from thinwire.planner.workload import Workload, compute_times, memory_time

Refine: TypeAlias = Callable[
    [Sequence[Prediction], Settings, str], tuple[list[Prediction], dict[str, str]]
]


def situation_of(workload: Workload, cluster: Cluster) -> Situation:
    """What the rule needs to know, at the cluster's stated rates."""
    wire = Wire(cluster)
    updates = update_times(workload, cluster)
    exchange = wire.all_reduce(workload.nbytes)
    return Situation(
        step_times=tuple(map(sum, zip(compute_times(workload, cluster), updates, strict=True))),
        num_params=workload.num_params,
        value_bytes=workload.storage.value_bytes,
        exchange=exchange.seconds,
        latency=wire.all_reduce(4).seconds,
        transfer=exchange.transfer,  # a large all-reduce has more hops than a small one
        steps=workload.steps,
        pass_time=max(memory_time(node, read=4 * workload.num_params) for node in cluster.nodes),
        detour=_detour(cluster, workload.nbytes),
        hosts=cluster.hosts(),
        inside=wire.inside_hosts(workload.nbytes).transfer,
    )


def _detour(cluster: Cluster, nbytes: int) -> float:
    """`Situation.detour`. A ring passes an uplink once and uses few pairs of nodes, but direct
    sends use all pairs."""
    size = cluster.size
    # Two nodes are one pair, and the pairs of hundreds would take too long to count.
    if not 2 < size <= 256 or cluster.uniform() or len(set(cluster.hosts() or ())) > 1:
        return 1.0
    wire = Wire(cluster)
    ring = wire.all_reduce(nbytes).transfer
    direct = 2 * wire.busiest((pair, nbytes / size) for pair in permutations(range(size), 2))
    return direct / ring if ring else 1.0


def advice_for(
    workload: Workload,
    cluster: Cluster,
    allowed: Callable[[Option], bool] = lambda option: True,
    **known: Any,
) -> Advice:
    """The rule's advice, without methods whose own state would overflow a node's memory. `known`
    has further fields of the `Situation`."""
    nodes = cluster.nodes
    room = len(able_nodes(workload, nodes, "ssgd"))
    situation = replace(situation_of(workload, cluster), **known)

    def fits(option: Option) -> bool:
        return len(able_nodes(workload, nodes, option.method)) >= room

    return advise(situation, lambda option: allowed(option) and fits(option))


def plan(
    workload: Workload,
    cluster: Cluster,
    settings: Settings | None = None,
    assumptions: tuple[str, ...] = (),
    *,
    aim: Objective | None = None,
    methods: Sequence[str] | None = None,
    refine: Refine | None = None,
) -> Plan:
    """Predict the methods on a cluster and say which one to use.

    Args:
        workload: what is trained.
        cluster: one worker per node. Rates that were not measured lose TCP/IP's headers.
        settings: of the rows of `METHODS`.
        assumptions: made before this call, to be shown with the result.
        aim: by default the least time to a loss.
        methods: those that the rule may advise beside the exact ones; None: all.
        refine: replaces the formulas' figures, see `refine.Simulation`.

    Raises:
        InputError: step times or a target that do not fit the cluster.
    """
    settings, aim, real = settings or Settings(), aim or Objective(), delivered(cluster)
    aim.check(cluster)
    job = replace(workload, step_times=compute_times(workload, cluster))
    times, able = job.step_times, able_nodes(job, cluster.nodes)
    fastest = min(able or range(cluster.size), key=lambda i: times[i])
    alone = formula("alone", *_part(job, real, [fastest]), settings)
    rows, picks = [replace(alone, nodes=(fastest,), extra=1.0, loss_increase=0.0)], []
    situations: dict[tuple[int, ...], Situation] = {}
    if cluster.size > 1:
        for nodes in [(), *subsets(cluster, times, able_nodes(job, cluster.nodes, "ssgd"))]:
            found, pick, situations[nodes] = _rows_on(job, real, nodes, settings, methods)
            rows += found
            picks.append(pick)
    rows = [_with_memory(row, job, cluster) for row in rows]
    advised, skipped = _advised(rows, picks), {}
    if refine is not None:
        rows, skipped = refine(rows, settings, advised)
        rows = [_with_memory(row, job, cluster) for row in rows]
    if cluster.size == 1:  # every method is the plain loop
        rows += [replace(rows[0], method=name, label=name, extra=None) for name in METHODS[1:]]
    rows = compared(rows, job)
    chosen = _chosen(rows, advised, aim)
    found = Plan(
        workload=workload,
        cluster=cluster.name,
        nodes=tuple(node.name for node in cluster.nodes),
        fastest=cluster.nodes[fastest].name,
        settings=settings,
        predictions=rows,
        choice=chosen.method if chosen else "",
        best=chosen.label if chosen else None,
        assumptions=assumptions,
        aim=aim,
        skipped=skipped,
        measured_links=links_measured(cluster),
    )
    return explained(found, real, situations.get(chosen.nodes) if chosen else None)


def _part(job: Workload, cluster: Cluster, nodes: Sequence[int]) -> tuple[Workload, Cluster]:
    """The same training on some of the machines."""
    steps = job.steps and job.steps * cluster.size // len(nodes)
    times = tuple(job.step_times[i] for i in nodes)
    return replace(job, step_times=times, steps=steps), cluster.select(nodes)


def _rows_on(
    job: Workload,
    cluster: Cluster,
    nodes: tuple[int, ...],
    settings: Settings,
    methods: Sequence[str] | None,
) -> tuple[list[Prediction], str, Situation]:
    """All rows of the whole cluster, or the rule's best for some `nodes`; that one's label; and
    what the rule was asked."""
    gone = left_out(cluster, nodes) if nodes else ""
    job, cluster = _part(job, cluster, nodes) if nodes else (job, cluster)
    advice = advice_for(
        job,
        cluster,
        allowed=lambda option: methods is None or option.method in ("ssgd", *methods),
        by_speed=settings.local_steps == "by_speed",
    )
    ddp = replace(formula("ddp", job, cluster, settings), extra=1.0, loss_increase=0.0)
    best = _option_row(advice, job, ddp)
    if nodes:
        label = f"{best.label} without {gone}"
        return [replace(best, label=label, nodes=nodes, without=gone)], label, advice.situation
    rows = [ddp, *(formula(name, job, cluster, settings) for name in METHODS[2:]), best]
    if advice.other and not best.lossy:
        rows.append(_option_row(replace(advice, best=advice.other), job, ddp))
    if max(job.step_times) > 1.05 * min(job.step_times) and settings.batch == "equal":
        uneven = formula("ddp", job, cluster, replace(settings, batch="by_speed"))
        rows.append(
            replace(uneven, label="ddp with batches by speed", extra=1.0, loss_increase=0.0)
        )
    return rows, best.label, advice.situation


def _option_row(advice: Advice, job: Workload, ddp: Prediction) -> Prediction:
    """The rule's own figures for its best option, as a row."""
    option = advice.best
    settings = dict(option.settings)
    loss_increase = 0.0
    if option.method == "continuous":
        if not advice.situation.by_speed:
            settings["pace"] = "equal"
        loss_increase = TOLERANCE
    transfer = option.communication - option.latency
    update = option.compute * ddp.update / (ddp.compute + ddp.update)
    return make_row(
        option.method,
        settings,
        job.step_times,
        job.batch,
        compute=option.compute - update,
        update=update,
        overhead=option.codec,
        cost=Cost(option.latency, transfer, option.sent * len(job.step_times)),
        exposed=option.waiting,
        period=round(option.every),
        cover=option.cover,
        extra=1.0,
        loss_increase=loss_increase,
    )


def _with_memory(row: Prediction, job: Workload, cluster: Cluster) -> Prediction:
    used = row.nodes or range(cluster.size)
    nodes = [cluster.nodes[i] for i in used]
    batches = split(job.batch, [job.step_times[i] for i in used], row.split)
    accumulates = row.method == "ssgd" and row.period > 1
    method = "accumulate" if accumulates else state_of(row.method, row.settings)
    needs = list(zip(memory_by_node(job, nodes, method, batches), nodes, strict=True))
    fits = all(need.fits(node) for need, node in needs)
    return replace(row, memory=max(need.on(node) for need, node in needs), fits=fits)


def _advised(rows: Sequence[Prediction], picks: Sequence[str]) -> str:
    """The label of the rule's pick on all machines, unless fewer do clearly better, or about as
    well with an exact method. One machine is the safest."""
    alone = rows[0]
    able = [alone, *(row for row in rows if row.label in picks and row.fits)]
    most = max(row.samples_per_second for row in able)
    near = [row for row in able if row.samples_per_second * WORTH >= most]
    return min(near, key=lambda row: row.lossy).label


def _chosen(rows: Sequence[Prediction], advised: str, aim: Objective) -> Prediction | None:
    """The advised row, unless the user's methods, target or deadline favour another one."""
    able = [
        row
        for row in rows
        if row.fits
        and row.split == "equal"
        and (row.extra or (row.named and not row.longer_period))
    ]
    in_time = [row for row in able if not aim.late(row)]
    if not in_time:
        return min(able, key=aim.late, default=None)
    able = sorted(in_time, key=lambda row: (row.label != advised, row.lossy))
    if aim.target == "time" and able[0].label == advised:
        able = [able[0], *(row for row in able if row.named)]
    elif aim.target == "bytes" and aim.deadline is None:  # fewer machines always send less
        able = [r for r in able if r.speedup_alone >= WORTH and not r.without] or able[:1]
    else:
        able.sort(key=lambda row: (row.method != "alone", row.lossy))
    costs = [aim.cost(row) for row in able]
    return next(row for row, cost in zip(able, costs, strict=True) if cost <= WORTH * min(costs))

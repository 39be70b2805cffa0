"""A plan's row, and its formulas for the classic methods (docs/internals/plan_model.md).

Rates are taken as the cluster states them. Times and bytes are per step of one batch: a method
that exchanges every n-th step shows the n-th part of its exchange.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from thinwire._base import passes
from thinwire.cluster import Cluster
from thinwire.errors import InputError
from thinwire.models.table import check_count
from thinwire.planner.machines import PAYLOAD
from thinwire.planner.rounds import (
    Cost,
    Wire,
    all_gather,
    gtopk_tree,
)
from thinwire.planner.workload import Workload, compute_times, memory_time

BACKWARD_SHARE = 2 / 3
"""Part of a step's compute that is backward, and so can hide an all-reduce."""


METHODS = ("alone", "ddp", "accumulate", "topk", "gtopk", "localsgd")
"""The rows of `predict`, the simplest first. "accumulate" is DDP with accumulated batches."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """What the predicted methods are set to.

    Args:
        density: part of the entries that topk and gtopk send, above 0 up to 1.
        accumulate: backward passes per exchange of the `accumulate` row, 2 or more.
        every: local steps between two averages of localsgd, mean over the nodes, 1 or more.
        batch: "equal" batches on every node, or "by_speed": the same sum, split by speed.
        local_steps: "equal", or "by_speed": slower nodes do fewer local steps, faster ones more.
    """

    density: float = 0.001
    accumulate: int = 8
    every: int = 8
    batch: Literal["equal", "by_speed"] = "equal"
    local_steps: Literal["equal", "by_speed"] = "by_speed"

    def __post_init__(self) -> None:
        if not 0 < self.density <= 1:
            raise InputError(f"density = {self.density!r}; allowed: above 0, up to 1")
        check_count("accumulate", self.accumulate, 2)
        check_count("every", self.every)
        for key in ("batch", "local_steps"):
            if getattr(self, key) not in ("equal", "by_speed"):
                raise InputError(f"{key} = {getattr(self, key)!r}; allowed: equal, by_speed")


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """One method on some machines, by formula or simulated. Times are seconds per step of a batch.

    Args:
        method: its name.
        label: with its settings and machines; unique in a plan.
        period: steps per exchange.
        samples_per_step: of all machines in use.
        step_time: `compute + overhead + update + exposed`.
        bsp_step_time: the same if no communication were hidden.
        compute: forward and backward on the node that the others wait for.
        overhead: compressing and merging.
        update: the optimizer's step.
        communication: the exchange, start to end.
        exposed: the part of it that no computation hides.
        bytes_per_step: sent, mean over the workers; a server's count, too.
        algorithm: the collective.
        samples_per_second: of all machines in use.
        speedup_alone: samples per second over those of one machine.
        speedup_ddp: the same over plain DDP's.
        epoch_time: where the size of an epoch is known.
        parts: seconds of `step_time` by what they go to.
        limit: the largest part: "compute", "the slowest node", "selection and merging",
            "updating parameters", "bandwidth" or "latency".
        workers: machines in use.
        settings: of the method, where they are not its defaults.
        transfer: the part of `communication` that the links' rates decide.
        cover: the computation that can hide communication.
        lossy: whether its updates differ from those of synchronous SGD.
        nodes: indices of the machines in use; empty: all.
        without: names of the machines that are left out, in prose.
        split: "equal" batches, or the same sum "by_speed".
        extra: the samples that it is counted with, over one machine's: 1 for exact rows and the
            rule's, which are compared on the same samples; None for the others.
        loss_increase: the most percent by which its final loss is expected above DDP's: 0 for an
            exact row, and the rule's aim for `continuous`; None if it is unknown.
        named: the user asked for it.
        longer_period: than the user asked for.
        memory: peak bytes on the fullest device.
        fits: whether every machine in use can hold it, as far as memories are known.
        steps: that were simulated; 0 for a formula, which leaves the following fields empty.
        closed_form_step_time: by the formula, where there is one.
        shares: each worker's part of all samples.
        computing: each worker's seconds of forward and backward.
        waiting: the part of their time in which workers wait.
        joules_per_sample: None where a node states no power.
        price_per_sample: of the machines in use and of traffic between sites; None where unknown.
    """

    method: str
    label: str
    period: int
    samples_per_step: float
    step_time: float
    bsp_step_time: float
    compute: float
    overhead: float
    update: float
    communication: float
    exposed: float
    bytes_per_step: float
    algorithm: str
    samples_per_second: float
    speedup_alone: float = 1.0
    speedup_ddp: float = 1.0
    epoch_time: float | None = None
    parts: dict[str, float]
    limit: str
    settings: dict[str, Any] = field(default_factory=dict)
    workers: int = 1
    transfer: float = 0.0
    cover: float = 0.0
    lossy: bool = False
    nodes: tuple[int, ...] = ()
    without: str = ""
    split: Literal["equal", "by_speed"] = "equal"
    extra: float | None = None
    loss_increase: float | None = None
    named: bool = False
    longer_period: bool = False
    memory: float = 0.0
    fits: bool = True
    steps: int = 0
    closed_form_step_time: float | None = None
    shares: tuple[float, ...] = ()
    computing: tuple[float, ...] = ()
    waiting: float | None = None
    joules_per_sample: float | None = None
    price_per_sample: float | None = None

    @property
    def program(self) -> str:
        """The name that `tw.distribute` takes, together with `settings`."""
        return "ssgd" if self.method == "accumulate" else self.method

    @property
    def short(self) -> str:
        """The method with only those settings that decide its traffic."""
        words = {"density": "{:.2g}", "groups": "{}", "pace": "by {}"}
        words |= dict.fromkeys(("up", "compress") * (not self.named), "in {}")
        shown = [
            words.get(key, key + " {}").format(value)
            for key, value in self.settings.items()
            if self.named or key in (*words, "every", "accumulate", "rank")
        ]
        return " ".join([self.program, *shown, *["by speed"] * (self.split != "equal")])

    @property
    def progress(self) -> float:
        """Samples per second, divided by `extra` where that is known."""
        return self.samples_per_second / (self.extra or 1.0)

    @property
    def exposed_share(self) -> float:
        """Part of the step spent in exposed communication, 0..1."""
        return self.exposed / self.step_time

    @property
    def step_range(self) -> tuple[float, float]:
        """For links that were not measured: the step at their nominal rate, and at half of it."""
        return self.step_if(links=PAYLOAD), self.step_if(links=2 * PAYLOAD)

    def step_if(self, machines: float = 1.0, links: float = 1.0) -> float:
        """The step if machines or links were so many times slower."""
        spare = max(0.0, self.cover - self.communication) + (machines - 1) * self.cover
        exposed = max(0.0, self.exposed + (links - 1) * self.transfer - spare)
        steps = self.compute + self.overhead + self.update
        if self.cover > steps > 0:  # rounds get thinner first, which shrinks the wait too
            exposed *= steps / self.cover
        return machines * (self.step_time - self.exposed) + exposed

    def price_of(self, samples: int | None) -> float | None:
        """What so many samples cost; None where that is unknown."""
        each = self.price_per_sample
        return None if each is None or samples is None else each * samples


def label_of(method: str, settings: Mapping[str, Any]) -> str:
    """A method with its settings, as runs are labelled too."""
    return " ".join([method, *(f"{key}={value}" for key, value in settings.items())])


def make_row(
    method: str,
    settings: Mapping[str, Any],
    times: Sequence[float],
    batch: float,
    *,
    compute: float,
    update: float,
    overhead: float,
    cost: Cost,
    exposed: float,
    **fields: Any,
) -> Prediction:
    """A row from the parts of one step on machines with these compute `times`."""
    step, size = fields.get("step_time", compute + overhead + update + exposed), len(times)
    balanced = min(compute, size / sum(1 / each for each in times)) if size > 1 else compute
    latency = exposed * cost.latency / cost.seconds if cost.seconds else 0.0
    parts = {
        "compute": balanced,
        "the slowest node": compute - balanced,
        "selection and merging": overhead,
        "updating parameters": update,
        "bandwidth": exposed - latency,
        "latency": latency,
    }
    row = Prediction(
        method=method,
        settings=dict(settings),
        label=label_of("ssgd" if method == "accumulate" else method, settings),
        period=settings.get("every", settings.get("accumulate", 1)),
        lossy=method not in ("alone", "ddp", "ssgd"),
        samples_per_step=float(batch * size),
        samples_per_second=batch * size / step,
        step_time=step,
        bsp_step_time=step + cost.seconds - exposed,
        compute=compute,
        overhead=overhead,
        update=update,
        communication=cost.seconds,
        transfer=cost.transfer,
        exposed=exposed,
        bytes_per_step=cost.total_bytes / size,
        algorithm="",
        workers=size,
        parts=parts,
        limit=max(parts, key=lambda part: parts[part]),
    )
    return replace(row, **fields)


def compared(rows: Sequence[Prediction], workload: Workload) -> tuple[Prediction, ...]:
    """The rows with their speed-ups over the first two, one machine and DDP, and epoch times."""
    epoch, alone, ddp = workload.samples_per_epoch, rows[0], rows[:2][-1]
    return tuple(
        replace(
            row,
            speedup_alone=row.samples_per_second / alone.samples_per_second,
            speedup_ddp=row.samples_per_second / ddp.samples_per_second,
            epoch_time=epoch and epoch / row.samples_per_second,
        )
        for row in rows
    )


def predict(
    workload: Workload, cluster: Cluster, settings: Settings | None = None
) -> tuple[Prediction, ...]:
    """Every method of `METHODS`, in that order, with one worker per node.

    Raises:
        InputError: step times that do not fit the cluster.
    """
    rows = [formula(method, workload, cluster, settings or Settings()) for method in METHODS]
    return compared(rows, workload)


def formula(method: str, job: Workload, cluster: Cluster, given: Settings) -> Prediction:
    """One method of `METHODS`. All wait for the slowest, and DDP gets the best possible overlap."""
    times, nodes, numel = compute_times(job, cluster), cluster.nodes, job.num_params
    paced = given.local_steps == "by_speed" and max(times) > 1.05 * min(times)
    settings: dict[str, Any] = {
        "accumulate": {"accumulate": given.accumulate},
        "localsgd": {"every": given.every, **({"pace": "speed"} if paced else {})},
        **{name: {"density": given.density} for name in ("topk", "gtopk")},
    }.get(method, {})
    updates, size = update_times(job, cluster), len(times)
    if method == "alone" or size == 1:
        i = times.index(min(times))
        return make_row(method, settings, [times[i]], job.batch, compute=times[i], overhead=0.0,
                        update=updates[i], cost=Cost(), exposed=0.0, nodes=(i,))  # fmt: skip
    k, moved = num_kept(given.density, numel), {}
    select, code = passes.selection_bytes(numel), passes.packed_code_bytes(k)
    if method == "topk":
        rounds, algorithm = all_gather(size, passes.packed_size(k, numel)), "all-gather"
        moved = {"select": select, "scatter": passes.scatter_bytes(k * size), "code": code * size}
    elif method == "gtopk":
        rounds, algorithm = gtopk_tree(size, passes.packed_size(k, numel)), "top-k tree"
        merges = (size - 1).bit_length()  # each writes and reads a code, and so does the result
        moved = {"select": select, "scatter": passes.scatter_bytes(k)}
        moved |= {"merge": passes.merge_bytes(2 * k) * merges, "code": 2 * code * (merges + 1)}
    else:
        rounds, algorithm = Wire(cluster).usual_all_reduce(job.nbytes)
    period, local = settings.get("every", settings.get("accumulate", 1)), method == "localsgd"
    if local:
        loads = [steps / period for steps in split(period, times, given.local_steps)]
        busy = [(n * t, 0.0, n * u) for n, t, u in zip(loads, times, updates, strict=True)]
    else:
        loads = [samples / job.batch for samples in split(job.batch, times, given.batch)]
        update = max(updates) / period  # all begin it together
        busy = [(n * times[i], memory_time(nodes[i], **moved), update) for i, n in enumerate(loads)]
    compute, overhead, update = max(busy, key=sum)
    whole = Wire(cluster).cost(rounds)
    cost = Cost(whole.latency / period, whole.transfer / period, whole.total_bytes / period)
    cover = BACKWARD_SHARE * compute / period if method in ("ddp", "accumulate") else 0.0
    return make_row(method, settings, times, job.batch, compute=compute, overhead=overhead,
                    update=update, cost=cost, exposed=max(0.0, cost.seconds - cover), cover=cover,
                    algorithm=algorithm, split="equal" if local else given.batch)  # fmt: skip


def update_times(job: Workload, cluster: Cluster) -> list[float]:
    """Seconds of the optimizer's step, by node."""
    moved = passes.step_bytes(job.num_params, job.storage.value_bytes)
    return [memory_time(node, step=moved) for node in cluster.nodes]


def num_kept(density: float, num_params: int) -> int:
    """Entries that a sparse method sends: max(1, floor(density · num_params))."""
    return max(1, math.floor(density * num_params))


def split(each: int, times: Sequence[float], rule: str) -> list[int]:
    """Samples, or local steps, per node: all alike, or the same sum in proportion to speed, at
    least one each.

    Args:
        each: mean over the nodes, 1 or more.
        times: of a step, by node.
        rule: "equal" or "by_speed".
    """
    if rule == "equal":
        return [each] * len(times)
    total, speed = each * len(times), sum(1 / t for t in times)
    exact = [total / t / speed for t in times]
    shares = [max(1, math.floor(share + 1e-9)) for share in exact]
    while missing := total - sum(shares):
        one = 1 if missing > 0 else -1
        able = [i for i, share in enumerate(shares) if share + one >= 1]
        able.sort(key=lambda i: one * (shares[i] - exact[i]))
        for i in able[: abs(missing)]:
            shares[i] += one
    return shares

"""The advice to split a language model that fits on none of the machines."""

from __future__ import annotations

import itertools
import json
import math
import re
from collections import defaultdict
from dataclasses import dataclass, replace

from thinwire.cluster import Cluster
from thinwire.models import LayerRow
from thinwire.models.language import SHAPES
from thinwire.planner.machines import listed
from thinwire.planner.memory import able_nodes, peak_memory
from thinwire.planner.pipeline import Costs, Hop, Machine, Part, Pipeline, best_pipeline
from thinwire.planner.workload import OPTIMIZERS, Workload, compute_times
from thinwire.units import format_size, format_time

_MAX_RANKS = 16
_IN_BLOCK = re.compile(r"(.*?)\.(\d+)(?:\.|$)")


@dataclass(frozen=True, kw_only=True)
class SplitRank:
    """One rank of a split: its node, its first and last layer, and bytes at its peak."""

    node: str
    layers: tuple[int, int]
    memory: float


@dataclass(frozen=True, kw_only=True)
class SplitAdvice:
    """A split that fits.

    Args:
        ranks: by rank; rank 0 has the last layers.
        cuts: as `tw.split_pretrained` takes them.
        bits: at the cuts; None is exact.
        batch: samples of a batch.
        accumulate: batches of a step.
        step_time: seconds.
        tokens_per_second: of all machines together.
        verdict: the advice in a sentence.
        why: each rank's part, and the rival.
        line: to paste into a script.
    """

    ranks: tuple[SplitRank, ...]
    cuts: tuple[int, ...]
    bits: int | None
    batch: int
    accumulate: int
    step_time: float
    tokens_per_second: float
    verdict: str
    why: tuple[str, ...]
    line: str


def advise_split(job: Workload, cluster: Cluster, accumulate: int) -> SplitAdvice | None:
    """The fastest split that fits, for a causal language model of which no machine can train even
    one sample; else None.

    Args:
        job: what is trained.
        cluster: with the rates that its links deliver. Each device of a node is a rank.
        accumulate: batches of a step.
    """
    sequence = re.match(r"sequence of (\d+)", job.described.sample)
    if not (sequence and job.storage.width) or able_nodes(replace(job, batch=1), cluster.nodes):
        return None
    length = int(sequence[1])
    if (costs := _costs(job, length)) is None:
        return None
    whole = costs.of_layers(0, len(costs.layers))
    work = job.batch * length * (whole.forward + whole.backward)
    times, nodes = compute_times(job, cluster), cluster.nodes
    machines = [
        Machine(name=node.name, flops=work / time / node.devices, memory=node.memory or math.inf)
        for node, time in zip(nodes, times, strict=True)
    ]

    def on(ranks: list[int], batch: int) -> Pipeline:
        stages = ranks[::-1]
        hops = [_hop(cluster, a, b) for a, b in itertools.pairwise(stages)]
        chosen = [machines[node] for node in stages]
        return best_pipeline(costs, chosen, hops, batch * length, accumulate=accumulate)

    largest = sorted(range(len(nodes)), key=lambda i: (-machines[i].memory, -machines[i].flops))
    devices = [i for i in largest[:_MAX_RANKS] for _ in range(nodes[i].devices)]
    sizes = range(2, min(len(devices), len(costs.layers), _MAX_RANKS) + 1)
    groups = [sorted(devices[:size]) for size in sizes]
    roomy = [ranks for ranks in groups if sum(machines[i].memory for i in ranks) > whole.held]
    able = [(ranks, found) for ranks in roomy if (found := on(ranks, 1)).fits(accumulate)]
    if not able:
        return None
    ranks, best = min(able, key=lambda each: each[1].step_time(accumulate))
    pace = best.tokens / best.step_time(accumulate)
    for batch in (job.batch >> halvings for halvings in range(job.batch.bit_length() - 1)):
        larger = on(ranks, batch)  # memory may force it to worse cuts
        if larger.fits(accumulate) and larger.tokens / larger.step_time(accumulate) >= 0.99 * pace:
            best = larger
            break
    return _advice(job, best, length, accumulate, _rival(job, cluster, times, length))


def _hop(cluster: Cluster, a: int, b: int) -> Hop:
    if a == b:
        inner = cluster.nodes[a].inner
        return Hop(rate=(inner and inner.rate) or math.inf, latency=inner.latency if inner else 0.0)
    latency = (cluster.latency(a, b) + cluster.latency(b, a)) / 2
    return Hop(rate=min(cluster.rate(a, b), cluster.rate(b, a)), latency=latency)


def _costs(job: Workload, length: int) -> Costs | None:
    """From the rows of the model's table, which are those of one sample."""
    storage, lists = job.storage, defaultdict(lambda: defaultdict(list))
    for row in job.described.layers:
        if found := _IN_BLOCK.match(row.name):
            lists[found[1]][int(found[2])].append(row)
    if not lists:
        return None
    numbered = max(lists.values(), key=len)
    blocks: list[list[LayerRow]] = [numbered[number] for number in sorted(numbered)]
    inside = {row.name for block in blocks for row in block}
    outer = [row for row in job.described.layers if row.name not in inside]

    halved = job.precision != "fp32" and not storage.half
    value_bytes = 2 if halved or storage.half else 4
    trained_bytes = storage.value_bytes * (2 + OPTIMIZERS[job.optimizer])
    matrix = storage.vocabulary * storage.width
    trained = sum(row.num_params for row in outer) >= matrix
    matrix_bytes = matrix * (trained_bytes if trained else value_bytes)
    frozen = peak_memory(job).weights - job.nbytes
    frozen -= 0 if trained else matrix_bytes * (1 if storage.tied else 2)

    def part(rows: list[LayerRow], held: float, kept: float) -> Part:
        forward = sum(row.forward_flops for row in rows) / length
        backward = sum(row.backward_flops for row in rows) / length
        return Part(forward=forward, backward=backward, held=held, kept=kept / length)

    def kept(rows: list[LayerRow], spared: float = 0.0) -> float:
        return (sum(row.activation_bytes for row in rows) - spared) * (0.5 if halved else 1.0)

    return Costs(
        embedding=Part(held=matrix_bytes),
        layers=tuple(
            part(
                rows,
                frozen / len(blocks) + trained_bytes * sum(row.num_params for row in rows),
                kept(rows, storage.attention_bytes / len(blocks)),
            )
            for rows in blocks
        ),
        head=part(outer, matrix_bytes, kept(outer) + storage.loss_bytes),
        width=storage.width,
        value_bytes=value_bytes,
        tied_bytes=matrix * storage.value_bytes if trained and storage.tied else 0,
    )


def _rival(job: Workload, cluster: Cluster, times: tuple[float, ...], length: int) -> str:
    need = peak_memory(job, samples=1)
    size = need.weights + need.gradients + need.optimizer
    text = "The rival is to offload the weights to one machine's main memory"
    able = [i for i, node in enumerate(cluster.nodes) if (node.host_memory or 0) >= size]
    if not able:
        return f"{text}. That needs {format_size(size)} beside a GPU, which no machine here states."
    best = min(able, key=lambda i: times[i])
    return (
        f"{text}. On {cluster.nodes[best].name} that takes {format_size(size)} and gives up to "
        f"{job.batch * length / times[best]:,.0f} tokens/s, with no second machine that can fail."
    )


def _advice(job: Workload, best: Pipeline, length: int, accumulate: int, rival: str) -> SplitAdvice:
    stages = range(len(best.machines))[::-1]
    ranks = tuple(
        SplitRank(
            node=best.machines[stage].name,
            layers=(best.layers(stage)[0], best.layers(stage)[-1]),
            memory=best.memory(stage, accumulate),
        )
        for stage in stages
    )
    seconds, batch = best.step_time(accumulate), best.tokens // length
    speed = accumulate * best.tokens / seconds
    crossing = f"in {best.bits} bits" if best.bits else "exactly"
    why = [
        f"Rank {number} on {rank.node}: layers {rank.layers[0]} to {rank.layers[1]}"
        f"{' and the head' * (number == 0)}{' and the embedding' * (number == len(ranks) - 1)}, "
        f"{format_size(rank.memory)}."
        for number, rank in enumerate(ranks)
    ]
    why.append(
        f"A step of {accumulate} accumulated batches of {batch} takes {format_time(seconds)}. "
        f"Hidden states cross {crossing}, {format_size(best.message_bytes)} a batch each way."
    )
    name = re.sub(r"\+lora\d*$", "", job.name)
    words = [
        "NAME" if ":" in name or name in SHAPES else json.dumps(name),
        f"cuts={list(best.cuts)}",
    ]
    words += [f"bits={best.bits or json.dumps('exact')}"]
    words += [f'dtype="{"bfloat16" if best.costs.value_bytes == 2 else "float32"}"']
    nodes = listed(list(dict.fromkeys(rank.node for rank in ranks)))
    return SplitAdvice(
        ranks=ranks,
        cuts=best.cuts,
        bits=best.bits,
        batch=batch,
        accumulate=accumulate,
        step_time=seconds,
        tokens_per_second=speed,
        verdict=f"Split its layers over {nodes}: {speed:,.{0 if speed >= 10 else 1}f} tokens/s.",
        why=(*why, rival),
        line=f"model = tw.split_pretrained({', '.join(words)})",
    )

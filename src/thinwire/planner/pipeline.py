"""A model whose layers are spread over machines: where to cut it, in how many bits, how fast.

A run of `tw.split_pretrained` and `thinwire plan` both decide by these functions. A *stage* is one
machine's layers. Stages are listed in the order of the forward pass, so the last one has the head.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

ACCUMULATE = 16
"""Batches of a step, where nobody has said how many there are."""

_WORTH = 1.25
"""Fewer bits must make a step this many times as fast."""

_IN_BACKWARD = 1.4
"""A recomputed layer's memory at its peak, over that of its activations: gradients come on top."""

_MAX_EXTRA = 8
"""Passes that a stage runs ahead for the sake of the links, at most."""


@dataclass(frozen=True, kw_only=True)
class Part:
    """What a part of a model costs.

    Args:
        forward: operations of its forward pass, for each token.
        backward: the same of its backward pass.
        held: bytes of its weights, with the gradients and the optimizer's state of trained ones.
        kept: bytes that it keeps for the backward pass, for each token.
    """

    forward: float = 0.0
    backward: float = 0.0
    held: float = 0.0
    kept: float = 0.0


@dataclass(frozen=True, kw_only=True)
class Costs:
    """What the parts of a causal language model cost.

    Args:
        embedding: all that comes before the layers.
        layers: between which a cut may lie.
        head: all that follows them, with the loss. A tied matrix counts here, too.
        width: values of a token's hidden state.
        value_bytes: of such a value.
        tied_bytes: of a trained matrix that the first and the last stage both hold; else 0.
        recomputed: bytes for each token that a stage needs while it recomputes one layer.
        scratch: bytes that a stage needs beside those, whatever its layers and batches.
    """

    embedding: Part
    layers: tuple[Part, ...]
    head: Part
    width: int
    value_bytes: int
    tied_bytes: float = 0.0
    recomputed: float = 0.0
    scratch: float = 0.0

    def memory(self, first: int, end: int, tokens: int, batches: int) -> float:
        """Bytes at the peak of a stage of these layers, with so many batches in flight."""
        part = self.of_layers(first, end)
        # The head's activations are gone by the time that a layer is recomputed.
        freed = self.head.kept if end == len(self.layers) else 0.0
        passing = max(0.0, tokens * (self.recomputed - freed) + self.scratch)
        return part.held + batches * tokens * part.kept + passing

    def of_layers(self, first: int, end: int) -> Part:
        """What a stage of these layers costs, with the embedding or the head at either end."""
        stop = end + 1 + (end == len(self.layers))
        start = first + 1 if first else 0
        return Part(**{key: sums[stop] - sums[start] for key, sums in self._sums.items()})

    @functools.cached_property
    def _sums(self) -> dict[str, list[float]]:
        parts = self.embedding, *self.layers, self.head
        return {
            key: list(itertools.accumulate((getattr(part, key) for part in parts), initial=0.0))
            for key in vars(self.head)
        }


def checkpointed(costs: Costs) -> Costs:
    """The costs with activation checkpointing: a layer keeps only its input, and runs twice."""
    kept = costs.width * costs.value_bytes
    layers = [replace(p, backward=p.backward + p.forward, kept=kept) for p in costs.layers]
    recomputed = _IN_BACKWARD * max(part.kept for part in costs.layers)
    return replace(costs, layers=tuple(layers), recomputed=recomputed)


@dataclass(frozen=True, kw_only=True)
class Machine:
    """What runs a stage, with its FLOP/s and the bytes that it has free."""

    name: str
    flops: float
    memory: float = math.inf


@dataclass(frozen=True, kw_only=True)
class Hop:
    """The link between two stages: bytes per second of its slower direction, seconds one way."""

    rate: float
    latency: float


@dataclass(frozen=True, kw_only=True)
class Pipeline:
    """A model on machines.

    Args:
        costs: of the model.
        machines: one for each stage.
        hops: between them.
        tokens: of a batch.
        cuts: the first layer of each stage but the first.
        bits: of a value at the cuts; None is exact.
    """

    costs: Costs
    machines: tuple[Machine, ...]
    hops: tuple[Hop, ...]
    tokens: int
    cuts: tuple[int, ...] = ()
    bits: int | None = None

    def layers(self, stage: int) -> range:
        """The numbers of a stage's layers."""
        return range(*(0, *self.cuts, len(self.costs.layers))[stage : stage + 2])

    @functools.cached_property
    def parts(self) -> list[Part]:
        """What each stage costs."""
        ends = 0, *self.cuts, len(self.costs.layers)
        return [self.costs.of_layers(first, end) for first, end in itertools.pairwise(ends)]

    def compute_time(self, stage: int) -> float:
        """Seconds of a batch's two passes on a stage."""
        part = self.parts[stage]
        return self.tokens * (part.forward + part.backward) / self.machines[stage].flops

    @property
    def message_bytes(self) -> float:
        """Of a batch at a cut, one way."""
        width = self.costs.width
        if self.bits is None:
            return self.tokens * width * self.costs.value_bytes
        return self.tokens * (width * (self.bits + 0.25) / 8 + 1) + 6 * width

    def num_warmup_microbatches(self, stage: int) -> int:
        """The forward passes that a stage runs ahead in the 1F1B schedule: as many as it computes
        until a gradient comes back, as far as it has the memory for them."""
        later = range(stage + 1, len(self.machines))
        if not later:
            return 0
        transfers = [self.message_bytes / hop.rate for hop in self.hops]
        pace = max(*map(self.compute_time, range(len(self.machines))), *transfers)
        away = sum(
            self.compute_time(s) + 2 * (self.hops[s - 1].latency + transfers[s - 1]) for s in later
        )
        spare = self.machines[stage].memory - self._memory(stage, batches=1)
        room = spare / max(1.0, self.tokens * self.parts[stage].kept)
        most = min(math.ceil(away / pace - 0.02), len(later) + _MAX_EXTRA, room)
        if stage:  # or it would wait for batches while the stage before it waits for a gradient
            most = min(most, self.num_warmup_microbatches(stage - 1) - 1)
        return max(len(later), int(most))

    def memory(self, stage: int, accumulate: int = ACCUMULATE) -> float:
        """Bytes at a stage's peak."""
        return self._memory(stage, min(accumulate, self.num_warmup_microbatches(stage) + 1))

    def _memory(self, stage: int, batches: int) -> float:
        layers = self.layers(stage)
        return self.costs.memory(layers.start, layers.stop, self.tokens, batches)

    def fits(self, accumulate: int = ACCUMULATE) -> bool:
        """Whether each machine can hold its stage."""
        return all(self.memory(s, accumulate) <= m.memory for s, m in enumerate(self.machines))

    def step_time(self, accumulate: int = ACCUMULATE) -> float:
        """Seconds for so many batches, from the first forward pass to the last backward pass."""
        count = len(self.machines)
        orders = [_order(accumulate, self.num_warmup_microbatches(stage)) for stage in range(count)]
        clocks = [0.0] * count
        link_free: dict[tuple[int, int], float] = {}
        arrivals = {(0, 1, batch): 0.0 for batch in range(accumulate)}
        while any(orders):
            for stage, order in enumerate(orders):
                while order and (stage, *order[-1]) in arrivals:
                    way, batch = order.pop()
                    part, to = self.parts[stage], stage + way
                    work = self.tokens * (part.forward if way > 0 else part.backward)
                    clocks[stage] = max(clocks[stage], arrivals[stage, way, batch])
                    clocks[stage] += work / self.machines[stage].flops
                    if to == count:
                        arrivals[stage, -1, batch] = clocks[stage]
                    elif to >= 0:
                        hop = self.hops[min(stage, to)]
                        start = max(clocks[stage], link_free.get((stage, to), 0.0))
                        link_free[stage, to] = start + self.message_bytes / hop.rate
                        arrivals[to, way, batch] = link_free[stage, to] + hop.latency
        tied = max((self.costs.tied_bytes / hop.rate for hop in self.hops), default=0.0)
        return max(clocks) + tied


def _order(accumulate: int, ahead: int) -> list[tuple[int, int]]:
    """A stage's passes as (1 forward or -1 backward, batch), the first one last."""
    order: list[tuple[int, int]] = []
    for batch in range(accumulate + ahead):
        order += [(1, batch)] * (batch < accumulate) + [(-1, batch - ahead)] * (batch >= ahead)
    return order[::-1]


def best_pipeline(
    costs: Costs,
    machines: Sequence[Machine],
    hops: Sequence[Hop],
    tokens: int,
    *,
    cuts: Sequence[int] | None = None,
    bits: int | str | None = "auto",
    accumulate: int = ACCUMULATE,
) -> Pipeline:
    """The pipeline with the cuts and bits that were given, and the best ones for what was not.

    Args:
        costs: of a model with at least as many layers as there are machines.
        machines: one for each stage.
        hops: between them.
        tokens: of a batch.
        cuts: None gives the slowest stage the least to do, among the cuts that fit in memory.
            Where none do, the fullest machine is as little overfilled as it can be.
        bits: "auto" is exact while the links keep up.
        accumulate: batches of a step.
    """
    found = Pipeline(
        costs=costs,
        machines=tuple(machines),
        hops=tuple(hops),
        tokens=tokens,
        cuts=_best_cuts(costs, machines, tokens, accumulate) if cuts is None else tuple(cuts),
    )
    if not isinstance(bits, str):
        return replace(found, bits=bits)
    for fewer in (replace(found, bits=8), replace(found, bits=4)):
        if found.step_time(accumulate) >= _WORTH * fewer.step_time(accumulate):
            found = fewer
    return found


def _best_cuts(
    costs: Costs, machines: Sequence[Machine], tokens: int, accumulate: int
) -> tuple[int, ...]:
    count, size = len(costs.layers), len(machines)
    part_of = functools.cache(costs.of_layers)

    def load(stage: int, first: int, end: int) -> tuple[float, float]:
        part, machine = part_of(first, end), machines[stage]
        need = costs.memory(first, end, tokens, min(accumulate, size - stage))
        fill = need / max(1.0, machine.memory)
        return max(1.0, fill), (part.forward + part.backward) / machine.flops

    @functools.cache
    def best(stage: int, first: int) -> tuple[list[tuple[float, float]], tuple[int, ...]]:
        """The loads of the stages from this one on, the worst first, and their cuts."""
        if stage == size - 1:
            return [load(stage, first, count)], ()
        ends = range(first + 1, count - (size - 1 - stage) + 1)
        return min(
            (sorted([load(stage, first, end), *loads], reverse=True), (end, *cuts))
            for end in ends
            for loads, cuts in [best(stage + 1, end)]
        )

    return best(0, 0)[1]

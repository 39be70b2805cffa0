"""Whether coded layers pay on a cluster, and with which k and s."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from thinwire.cluster import Cluster
from thinwire.coded import Pauses
from thinwire.coded.convert import LARGE
from thinwire.coded.table import MIN_BLOCK
from thinwire.coded.timing import LayerShape, step_time
from thinwire.errors import InputError
from thinwire.models import ModelTable
from thinwire.planner.workload import mean_of
from thinwire.units import format_time

_BLOCKS = (2, 3, 4, 6, 8, 12, 16, 24, 32)
_MOST_LOST = 3
_MARGIN = 1.05
"""More machines are proposed only for a step that is this much faster."""


@dataclass(frozen=True, kw_only=True)
class Split:
    """Layers over k + s workers, and the seconds of a step. With s = 0 all are waited for."""

    k: int
    s: int
    step_time: float


@dataclass(frozen=True, kw_only=True)
class CodingPlan:
    """Coded layers beside the two ways to do without them.

    Args:
        nodes: names, the fastest first: the master, then the workers in the order they are taken.
        alone: seconds of a step on the master alone.
        splits: all that were simulated.
        uncoded: the best with s = 0.
        coded: the best with s > 0.
    """

    nodes: tuple[str, ...]
    alone: float
    splits: tuple[Split, ...]
    uncoded: Split
    coded: Split

    @property
    def pays(self) -> bool:
        """Whether coding is faster than both one machine and an uncoded split."""
        return _MARGIN * self.coded.step_time < min(self.alone, self.uncoded.step_time)

    @property
    def answer(self) -> str:
        """The verdict in words."""
        coded, uncoded = self.coded, self.uncoded
        best = f"k = {coded.k}, s = {coded.s} takes {format_time(coded.step_time)} a step"
        split = f"{uncoded.k} workers without a code take {format_time(uncoded.step_time)}"
        alone = f"one machine takes {format_time(self.alone)}"
        if self.pays:
            return f"Coding pays: {best}, {split}, {alone}."
        if _MARGIN * coded.step_time < uncoded.step_time:
            return (
                f"Coding pays only if the layers don't fit one machine: {alone}, {best}, {split}."
            )
        return f"Coding saves no time here: {alone}, {split}. To survive a dead worker, {best}."


def large_layers(table: ModelTable) -> list[LayerShape]:
    """The linear layers and convolutions of a model that are large enough for `code_layers`.

    Raises:
        InputError: it has none.
    """
    found = []
    for tensor in table.tensors:
        flops = table.layers[tensor.layer].forward_flops  # none for an embedding
        if tensor.numel >= LARGE and flops and tensor.name.endswith(".weight"):
            outputs, inputs, *kernel = tensor.shape
            positions, area = flops // (2 * tensor.numel), math.prod(kernel)
            found.append(
                LayerShape(inputs=inputs, outputs=outputs, positions=positions, kernel=area)
            )
    # The first layer of an image model has too few channels to be cut.
    found = [layer for layer in found if min(layer.inputs, layer.outputs) >= 2 * MIN_BLOCK]
    if not found:
        raise InputError(f"{table.name} has no layer of {LARGE} weights or more: nothing to code")
    return found


def plan_coding(
    cluster: Cluster, layers: Sequence[LayerShape], pauses: Pauses, master_flops: float = 0.0
) -> CodingPlan:
    """Simulate k from 2 to 32 and s from 0 to 3, as far as machines and layers allow.

    Args:
        cluster: its fastest node is the master.
        layers: to be coded.
        pauses: of the workers, beside the cluster's own jitter and traces.
        master_flops: operations of a step in the other layers.

    Raises:
        InputError: fewer than 4 machines, or a layer that is too small for any code.
    """
    if cluster.size < 4:
        raise InputError(f"{cluster.size} machines: coding needs a master and at least 3 workers")
    rates = [node.rate * mean_of(node.speed) for node in cluster.nodes]
    cluster = cluster.select(sorted(range(cluster.size), key=lambda i: -rates[i]))
    splits = []
    for k in _BLOCKS:
        for s in range(min(_MOST_LOST + 1, cluster.size - k)):
            try:
                seconds = step_time(
                    cluster, layers, k=k, s=s, pauses=pauses, master_flops=master_flops
                )
            except InputError:
                if k == _BLOCKS[0]:
                    raise
                break  # too many blocks for some layer
            splits.append(Split(k=k, s=s, step_time=seconds))
    return CodingPlan(
        nodes=tuple(node.name for node in cluster.nodes),
        alone=(master_flops + sum(layer.flops for layer in layers)) / max(rates),
        splits=tuple(splits),
        uncoded=min((each for each in splits if not each.s), key=lambda each: each.step_time),
        coded=_best([each for each in splits if each.s]),
    )


def _best(splits: Sequence[Split]) -> Split:
    """The one with the fewest machines among the nearly fastest."""
    limit = _MARGIN * min(each.step_time for each in splits)
    near = [each for each in splits if each.step_time <= limit]
    return min(near, key=lambda each: (each.k + each.s, each.step_time))

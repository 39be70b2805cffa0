"""The parts of a step that gossip methods share.

Shape suffixes: P all parameters, K kept entries.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Literal, TypeAlias

import numpy as np
import torch

from thinwire.collectives import Sparse
from thinwire.compress.cost import scatter_work
from thinwire.compress.draws import stratified
from thinwire.errors import PeerFinishedError
from thinwire.gossip.graphs import neighbours
from thinwire.wire.base import Tag, Work
from thinwire.wire.packet import Packet
from thinwire.worker import Batch, Worker

Evaluated: TypeAlias = Literal["first", "mean"]
"""What is tested during a run: rank 0's model, or the mean of all."""

SAMPLE_STEPS = 60
"""Steps that a plan averages, since workers drift apart: whole turns of up to six graphs."""


def evaluated_batches(w: Worker, evaluate: Evaluated) -> Iterator[Batch]:
    """`Worker.batches`, with the evaluations that are due before each."""
    for batch in w.batches():
        w.evaluate(w.steps, of="mean" if evaluate == "mean" else "rank 0")
        yield batch


def weighted_gradient(w: Worker, batch: Batch) -> torch.Tensor:
    """The gradient, scaled so that the mean over the workers is that of the global batch."""
    gradient_P, factor = w.gradient(batch), batch.weight * w.size
    return gradient_P if math.isclose(factor, 1) else gradient_P.mul_(factor)


def random_mask(like_P: torch.Tensor, count: int, seed: int) -> torch.Tensor:
    """Indices (K,) on the vector's device, the same on every machine that has the seed."""
    if like_P.is_meta:
        return like_P.new_empty(count, dtype=torch.int64)
    numel = like_P.numel()
    # The ranges differ in length by one; a random rotation gives all entries the same chance.
    index_K = (stratified(numel, count, seed) + seed % numel) % numel
    return torch.from_numpy(index_K).to(like_P.device)


def tag_of(w: Worker) -> Tag:
    """Has the model's size: a loop that unfreezes a layer restarts the program within a step, and
    what was posted before must not be taken for the new model."""
    return "gossip", w.params.numel()


def spend_passes(w: Worker, passes: int) -> None:
    """Charge reading or writing the whole model so many times."""
    w.comm.spend(Work(memory_bytes=float(passes * w.params.nbytes)))


def post_to_neighbours(w: Worker, matrix: np.ndarray, *tensors: torch.Tensor) -> None:
    """Post one copy of the tensors to all who give this worker a weight."""
    if receivers := neighbours(matrix[:, w.rank], w.rank):
        with w.phase("send"):
            packet = Packet.of(*tensors, step=w.comm.step)
        for rank in receivers:
            w.comm.post(rank, packet, tag_of(w))


def receive_from_neighbours(
    w: Worker, matrix: np.ndarray
) -> Iterator[tuple[float, tuple[torch.Tensor, ...]]]:
    """The weight and the tensors of each neighbour, by rank. Blocks.

    Raises:
        PeerFinishedError: one has left (elastic losses).
    """
    for rank, weight in neighbours(matrix[w.rank], w.rank).items():
        tensors = w.receive(rank, tag_of(w)).tensors
        if not tensors:
            raise PeerFinishedError(f"rank {rank} has left; a fixed topology needs every rank")
        yield weight, tensors


def exchange_changes(w: Worker, matrix: np.ndarray, own: Sparse, pull_P: torch.Tensor) -> None:
    """Tell the neighbours how this worker's public copy x̂ has changed, and keep
    `pull_P` = Σ_j W_ij·(x̂_j − x̂_i) up to date. One vector stands for all their copies. Blocks."""
    post_to_neighbours(w, matrix, own.index, own.value)
    with w.phase("merge"):
        own.scaled(float(matrix[w.rank, w.rank]) - 1).add_into(pull_P)
        w.comm.spend(scatter_work(len(own)))
        for weight, (index_K, value_K) in receive_from_neighbours(w, matrix):
            Sparse(index_K, value_K, own.numel).scaled(weight).add_into(pull_P)
            w.comm.spend(scatter_work(len(own)))


def apply_and_diff(w: Worker, gradient_P: torch.Tensor) -> torch.Tensor:
    """Take the optimizer's step, and give the change of the parameters as a new vector."""
    with w.phase("apply"):
        change_P = w.params.neg()
        spend_passes(w, 5)
    w.apply(gradient_P)
    return change_P.add_(w.params)

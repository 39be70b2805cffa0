"""Stochastic gradient push: gossip over one-way links, corrected by push-sum.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch

from thinwire.errors import check_choices
from thinwire.gossip import steps
from thinwire.gossip.graphs import Topology, matrices_of, push_matrix
from thinwire.gossip.hub import average_all
from thinwire.methods.base import Method, Paper, Traits, Tuned, local_model_traits
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class SGP(Method):
    """Each worker pushes shares of its model, and of a weight that undoes the graph's bias.

    Traffic per worker and step: m values to each receiver, one by default. A worker needs to know
    only to how many it sends. The weights of all workers add up to P. The run ends with one
    weighted average of all models.

    Update rule, with the model `z_i = x_i / w_i`: `x_i ← Σ_j p_ij · (x_j − lr · g_j(z_j))` and
    `w_i ← Σ_j p_ij · w_j`, where p_ij = 1 / (1 + the number of j's receivers).

    Args:
        topology: one of those that `thinwire topology` lists; on "complete" this is S-SGD.
        evaluate: during the run, test the "first" worker's model or the "mean" of all.

    Example:
        >>> SGP().topology
        'one-peer-exponential'
    """

    topology: Topology = "one-peer-exponential"
    evaluate: steps.Evaluated = "first"

    paper: ClassVar[Paper | None] = Paper(
        authors="Assran, Loizou, Ballas and Rabbat",
        title="Stochastic Gradient Push for Distributed Deep Learning",
        venue="ICML",
        year=2019,
        url="https://arxiv.org/abs/1811.10792",
    )
    traits: ClassVar[Traits] = local_model_traits(
        traffic="4·m per receiver", staleness="replicas differ", packets_only=True
    )
    proposed: ClassVar[bool] = False  # it saves at most half of an all-reduce's bytes
    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.1}}}

    @property
    def sample_steps(self) -> int:
        """See `Method`."""
        return steps.SAMPLE_STEPS

    def __post_init__(self) -> None:
        check_choices(self)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        matrices = matrices_of(self.topology, w.size, push_matrix)
        weight = w.remember(
            "weight", torch.ones((), dtype=torch.float64, device="cpu"), ranks="own"
        )
        for batch in steps.evaluated_batches(w, self.evaluate):
            gradient_P = steps.weighted_gradient(w, batch)
            if float(weight) == 1:
                w.apply(gradient_P)
            else:  # the step is x's, and the parameters are x / w
                w.params.add_(steps.apply_and_diff(w, gradient_P), alpha=1 / float(weight) - 1)
            matrix = matrices[w.steps % len(matrices)]
            steps.post_to_neighbours(w, matrix, w.params, weight)
            with w.phase("merge"):
                weight.mul_(float(matrix[w.rank, w.rank]))
                for share, (theirs_P, their_weight) in steps.receive_from_neighbours(w, matrix):
                    pushed = share * float(their_weight)
                    weight.add_(pushed)
                    w.params.lerp_(theirs_P.to(w.params.device), pushed / float(weight))
                    steps.spend_passes(w, 3)
        w.params.mul_(float(weight))
        average_all(w)

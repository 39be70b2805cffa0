"""D-PSGD: average the whole model with the neighbours in a graph.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from thinwire.errors import check_choices
from thinwire.gossip import steps
from thinwire.gossip.graphs import Topology, matrices_of
from thinwire.gossip.hub import average_all
from thinwire.methods.base import Method, Paper, Traits, Tuned, local_model_traits
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class DPSGD(Method):
    """Each worker averages its model with its neighbours' in every step.

    Traffic per worker and step: m values to each neighbour, sent while the gradient is computed.
    It saves latency, not bytes: a step has one hop. Replicas differ until the run ends with one
    average of all models. On "one-peer-exponential" (Ying et al. 2021) a worker sends to one peer a
    step, and log2 P steps give the exact mean where P is a power of two.

    Update rule: `x_i ← Σ_j W_ij · x_j − lr · g_i(x_i)`, with Metropolis-Hastings weights W: a
    third each on a ring. Momentum stays local.

    Args:
        topology: one of those that `thinwire topology` lists.
        evaluate: during the run, test the "first" worker's model or the "mean" of all.

    Example:
        >>> DPSGD(topology="one-peer-exponential").evaluate
        'first'
    """

    topology: Topology = "ring"
    evaluate: steps.Evaluated = "first"

    paper: ClassVar[Paper | None] = Paper(
        authors="Lian, Zhang, Zhang, Hsieh, Zhang and Liu",
        title="Can Decentralized Algorithms Outperform Centralized Algorithms? A Case Study for "
        "Decentralized Parallel Stochastic Gradient Descent",
        venue="NeurIPS",
        year=2017,
        url="https://arxiv.org/abs/1705.09056",
    )
    traits: ClassVar[Traits] = local_model_traits(
        traffic="4·m per neighbour", staleness="replicas differ", packets_only=True
    )
    proposed: ClassVar[bool] = False  # a ring sends as much as an all-reduce, for an inexact mean
    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.1}}}

    @property
    def sample_steps(self) -> int:
        """See `Method`."""
        return steps.SAMPLE_STEPS

    def __post_init__(self) -> None:
        check_choices(self)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        matrices = matrices_of(self.topology, w.size)
        for batch in steps.evaluated_batches(w, self.evaluate):
            matrix = matrices[w.steps % len(matrices)]
            steps.post_to_neighbours(w, matrix, w.params)
            gradient_P = steps.weighted_gradient(w, batch)
            with w.phase("merge"):
                # A running mean: weights rounded to float32 would scale the model in every step.
                total = float(matrix[w.rank, w.rank])
                for weight, (theirs_P,) in steps.receive_from_neighbours(w, matrix):
                    total += weight
                    w.params.lerp_(theirs_P.to(w.params.device), weight / total)
                    steps.spend_passes(w, 3)
            w.apply(gradient_P)
        average_all(w)

"""CHOCO-SGD: gossip on public copies that follow the models by sparse updates.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from thinwire.compress import memory_for, num_kept, select_top
from thinwire.compress.cost import selection_work
from thinwire.compress.topk import check_density
from thinwire.errors import InputError, check_choices
from thinwire.gossip import steps
from thinwire.gossip.graphs import Undirected, matrices_of
from thinwire.gossip.hub import average_all
from thinwire.methods.base import Method, Paper, Traits, Tuned, local_model_traits
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class ChocoSGD(Method):
    """Workers send the largest differences between their model and its public copy.

    Traffic per worker and step: k entries of 8 bytes to each neighbour. Three more vectors of
    memory. What isn't sent waits, and gossip keeps the mean of the models at any density. The run
    ends with one average of all models.

    Update rule: `x_i ← x_i − lr · g_i`; `x̂_i ← x̂_i + top_k(x_i − x̂_i)`, which is sent;
    `x_i ← x_i + γ · Σ_j W_ij · (x̂_j − x̂_i)`. The public copies x̂ begin as the common first model,
    where the paper has zero.

    Args:
        density: k / m, in (0, 1].
        consensus: the step γ, in (0, 1]; lower it with the density, or the models drift apart.
        topology: an undirected one of `thinwire topology`.
        evaluate: during the run, test the "first" worker's model or the "mean" of all.

    Example:
        >>> ChocoSGD(density=0.1, consensus=0.4).topology
        'ring'
    """

    density: float = 0.01
    consensus: float = 0.04
    topology: Undirected = "ring"
    evaluate: steps.Evaluated = "first"

    paper: ClassVar[Paper | None] = Paper(
        authors="Koloskova, Stich and Jaggi",
        title="Decentralized Stochastic Optimization and Gossip Algorithms with Compressed "
        "Communication",
        venue="ICML",
        year=2019,
        url="https://arxiv.org/abs/1902.00340",
    )
    traits: ClassVar[Traits] = local_model_traits(
        traffic="8·k per neighbour",
        staleness="replicas differ; unsent entries wait",
        packets_only=True,
    )
    proposed: ClassVar[bool] = False  # its consensus step has to be tuned for each density
    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.1}}}

    @property
    def sample_steps(self) -> int:
        """See `Method`."""
        return steps.SAMPLE_STEPS

    def __post_init__(self) -> None:
        if not 0 < self.consensus <= 1:
            raise InputError(f"consensus = {self.consensus}: it must be above 0 and at most 1")
        check_choices(self)
        check_density(self.density)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        (matrix,), numel = matrices_of(self.topology, w.size), w.params.numel()
        unsent_P = w.remember("unsent", memory_for(w.params), ranks="own")  # x − x̂
        pull_P = w.remember("pull", memory_for(w.params), ranks="own")
        for batch in steps.evaluated_batches(w, self.evaluate):
            change_P = steps.apply_and_diff(w, steps.weighted_gradient(w, batch))
            with w.phase("select"):
                own = select_top(unsent_P.add_(change_P), num_kept(self.density, numel))
                own.zero_in(unsent_P)
                w.comm.spend(selection_work(numel))
            steps.exchange_changes(w, matrix, own, pull_P)
            with w.phase("merge"):
                w.params.add_(pull_P, alpha=self.consensus)
                unsent_P.add_(pull_P, alpha=self.consensus)
                steps.spend_passes(w, 6)
        average_all(w)

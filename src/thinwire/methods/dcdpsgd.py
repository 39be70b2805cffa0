"""DCD-PSGD: gossip in which a model changes only by what was sent.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from thinwire.compress import memory_for, num_kept, select_top
from thinwire.compress.cost import selection_work
from thinwire.compress.topk import check_density
from thinwire.errors import check_choices
from thinwire.gossip import steps
from thinwire.gossip.graphs import Undirected, matrices_of
from thinwire.gossip.hub import average_all
from thinwire.methods.base import Method, Paper, Traits, Tuned, local_model_traits
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class DCDPSGD(Method):
    """D-PSGD that sends the largest entries of each change of the model and drops the others.

    Traffic per worker and step: k entries of 8 bytes to each neighbour. Two more vectors of memory.
    What isn't sent is lost, so it needs mild compression. The run ends with one average of all
    models.

    Update rule: `z_i = Σ_j W_ij · x_j − lr · g_i − x_i`; `x_i ← x_i + top_k(z_i)`, which the
    neighbours apply to their copies of x_i. The paper's proof is for unbiased compression; top-k
    is what the authors of SAPS-PSGD compare with.

    Args:
        density: k / m, in (0, 1]; at 1 this is D-PSGD.
        topology: an undirected one of `thinwire topology`.
        evaluate: during the run, test the "first" worker's model or the "mean" of all.

    Example:
        >>> DCDPSGD().density
        0.25
    """

    density: float = 0.25
    topology: Undirected = "ring"
    evaluate: steps.Evaluated = "first"

    paper: ClassVar[Paper | None] = Paper(
        authors="Tang, Gan, Zhang, Zhang and Liu",
        title="Communication Compression for Decentralized Training",
        venue="NeurIPS",
        year=2018,
        url="https://arxiv.org/abs/1803.06443",
    )
    traits: ClassVar[Traits] = local_model_traits(
        traffic="8·k per neighbour",
        staleness="replicas differ; unsent entries are lost",
        packets_only=True,
    )
    proposed: ClassVar[bool] = False  # a baseline: it saves half of D-PSGD's bytes
    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.2}}}

    @property
    def sample_steps(self) -> int:
        """See `Method`."""
        return steps.SAMPLE_STEPS

    def __post_init__(self) -> None:
        check_density(self.density)
        check_choices(self)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        (matrix,), numel = matrices_of(self.topology, w.size), w.params.numel()
        pull_P = w.remember("pull", memory_for(w.params), ranks="own")
        for batch in steps.evaluated_batches(w, self.evaluate):
            gradient_P = steps.weighted_gradient(w, batch)
            before_P = w.params.clone()
            w.apply(gradient_P)
            with w.phase("select"):
                own = select_top(w.params - before_P + pull_P, num_kept(self.density, numel))
                w.params.copy_(own.add_into(before_P))
                w.comm.spend(selection_work(numel))
                steps.spend_passes(w, 7)
            steps.exchange_changes(w, matrix, own, pull_P)
        average_all(w)

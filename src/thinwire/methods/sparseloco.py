"""SparseLoCo: local steps, and of their change only the largest entries, in two bits."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from thinwire.compress.chunks import Chunks
from thinwire.compress.coded import prepare_coding
from thinwire.compress.differences import accumulate_difference
from thinwire.compress.few_bits import prepare_few_bits
from thinwire.compress.rounding import Narrow
from thinwire.compress.topk import check_density
from thinwire.errors import InputError
from thinwire.methods.base import Look, Method, Paper, Traits, Tuned, Wishes, repr_without_defaults
from thinwire.methods.chunked import gather_largest
from thinwire.methods.outer import GlobalModel
from thinwire.methods.rounds import (
    ELASTIC,
    Pace,
    check_outer,
    check_rounds,
    local_rounds,
    long_look,
)
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class SparseLoCo(Method):
    """Rounds as DiLoCo's, but a worker sends less than 1/200 of the model in each.

    Traffic per worker and round: about 9.5 bits for one entry in 64, to P−1 others. Two more
    vectors in host memory. Tolerates the slowest links; needs many rounds, since each changes few
    parameters. The error memory takes the place of outer momentum.

    Update rule: H_r inner steps from θ to x_r; `e_r ← β·e_r + s_r·(θ − x_r)`;
    `q_r = Q(top-k of each 64 × 64 chunk of e_r)`; `e_r ← e_r − q_r`; `θ ← θ − η · Σ_r q_r`.

    Departures: indices are Rice-coded, 7.5 bits each instead of 12. The mean is over all workers,
    as in the paper; its authors' code divides by those that sent an entry, and clips their norms.

    Args:
        every: H, the mean number of steps in a round, at least 1.
        density: share of each chunk that is sent, above 0 and at most 1.
        bits: of a value: 2 or 32.
        decay: β, 0..1.
        outer_lr: η, above 0.
        pace: "equal": H_r = every; "speed": H_r in proportion to the worker's speed.
        lr_scale: multiplies the learning rate of the local steps, as in `localsgd`.
        scale_beta2: gives Adam's second moment as many samples as under DDP, as in `localsgd`.

    Example:
        >>> SparseLoCo(every=15).density * 4096
        64.0
    """

    every: int = 30
    density: float = 1 / 64
    bits: int = 2
    decay: float = 0.95
    outer_lr: float = 1.0
    pace: Pace = "equal"
    lr_scale: float = 1.0
    scale_beta2: bool = False

    paper: ClassVar[Paper | None] = Paper(
        authors="Sarfi, Thérien, Lidin and Belilovsky",
        title="Communication Efficient LLM Pre-training with SparseLoCo",
        venue="arXiv",
        year=2025,
        url="https://arxiv.org/abs/2508.15706",
    )
    traits: ClassVar[Traits] = replace(ELASTIC, traffic="1.2·k·(P−1) / every", packets_only=True)
    tuned: ClassVar[Tuned] = {"text": {"": {"method.outer_lr": 1.8}}}

    def __post_init__(self) -> None:
        check_rounds(self.every, self.pace, self.lr_scale)
        check_outer(self.outer_lr)
        check_density(self.density)
        if self.bits not in (2, 32):
            raise InputError(f"bits = {self.bits}; valid: 2, 32")
        if not 0 <= self.decay <= 1:
            raise InputError(f"decay = {self.decay}: a number from 0 to 1 is needed")

    def __repr__(self) -> str:
        return repr_without_defaults(self, "lr_scale", "scale_beta2")

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """See `Method`."""
        return (long_look(wishes),)

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.every

    @property
    def equal_steps(self) -> bool:
        """See `Method`."""
        return self.pace == "equal"

    @property
    def mean_form(self) -> Narrow:
        """See `Method`."""
        return "int8"

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        theta, chunks = w.remember_model("theta", on_host=True), Chunks(w.layers, self.density)
        error = w.remember_zeros("memory", theta, ranks="sum")
        prepare_coding("coded", sum(chunks.kept), error)
        prepare_few_bits(error)
        for ended in local_rounds(w, self.every, self.pace, lr_scale=self.lr_scale):
            with w.phase("select"):
                accumulate_difference(theta, w.params, ended.shares[w.rank], self.decay, error)
                for layer in GlobalModel(w, theta).idle:
                    error[layer.start : layer.stop] = 0
            with w.phase("apply"):
                chunks.add_sum(theta, *gather_largest(w, chunks, error, self.bits), -self.outer_lr)
                w.params.copy_(theta)

"""Post-local SGD: S-SGD first, Local SGD later."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

from thinwire.errors import InputError
from thinwire.methods.base import Method, Paper, Traits
from thinwire.methods.rounds import LOCAL, average_models, check_rounds, local_rounds
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class PostLocalSGD(Method):
    """Gradients are averaged in the first steps, and models now and then after them.

    Traffic as S-SGD's at first, then as Local SGD's; a plan shows the later steps. It spares the
    beginning of a training, where replicas would drift apart most.

    Update rule: `x ← x − lr · Σ_r w_r · g_r(x)` for `after` steps, then that of Local SGD.

    Args:
        after: steps of S-SGD, at least 0; in the paper, until the learning rate first falls.
        every: steps in a round after them, at least 1.

    Example:
        >>> PostLocalSGD(after=500).every
        8
    """

    after: int = 100
    every: int = 8

    paper: ClassVar[Paper | None] = Paper(
        authors="Lin, Stich, Patel and Jaggi",
        title="Don't Use Large Mini-Batches, Use Local SGD",
        venue="ICLR",
        year=2020,
        url="https://arxiv.org/abs/1808.07217",
    )
    traits: ClassVar[Traits] = replace(LOCAL, traffic="8·m·(P−1)/P, later divided by every")
    proposed: ClassVar[bool] = False  # its later steps take as long as Local SGD's

    def __post_init__(self) -> None:
        check_rounds(self.every)
        if self.after < 0:
            raise InputError(f"after = {self.after}: at least 0 is needed")

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.every

    @property
    def alike_after(self) -> int:
        """See `Method`."""
        return max(self.after, self.every)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        w.evaluate(w.steps)
        for batch in w.batches(min(self.after, w.plan.steps) - w.steps):
            w.apply(w.all_reduce_(w.gradient(batch).mul_(batch.weight)))
            w.evaluate(w.steps + 1)
        for ended in local_rounds(w, self.every):
            average_models(w, ended)

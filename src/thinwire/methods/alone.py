"""One machine, no network."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from thinwire.methods.base import Look, Method, Paper, Traits, Tuned, Wishes, lockstep_traits
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class Alone(Method):
    """The fastest machine by itself: what every distributed method has to beat.

    No traffic, no staleness. It sees as many samples as the whole cluster would, in batches of one
    worker.

    Update rule: `x ← x − lr · g(x)`.
    """

    paper: ClassVar[Paper | None] = Paper(
        authors="Robbins and Monro",
        title="A Stochastic Approximation Method",
        venue="Annals of Mathematical Statistics 22(3)",
        year=1951,
    )
    traits: ClassVar[Traits] = lockstep_traits(traffic="0", staleness="0", workers="fastest")

    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.05}}}

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """See `Method`."""
        return (Look(baseline=True),)

    @property
    def exact(self) -> bool:
        """See `Method`."""
        return True

    @property
    def form(self) -> str:
        """See `Method`."""
        return "alone"

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        for batch in w.batches():
            w.apply(w.gradient(batch))

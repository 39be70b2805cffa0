"""Local SGD: average the models now and then."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from thinwire.methods.base import Look, Method, Paper, Traits, Wishes
from thinwire.methods.rounds import (
    ELASTIC,
    Pace,
    average_models,
    check_rounds,
    local_rounds,
    long_look,
)
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class LocalSGD(Method):
    """Each worker steps by itself; every round the models are averaged.

    Traffic per worker and step: 2·m·(P−1)/P values divided by `every`. Tolerates slow links, and
    with `pace="speed"` slow machines: a round then holds more steps for the faster ones, so that
    all finish together. Replicas differ within a round.

    Update rule: H_r times `x_r ← x_r − lr · g_r(x_r)`, then `x_r ← Σ_i s_i · x_i`, s_i the share
    of the round's samples that worker i has seen. Momentum stays local.

    Args:
        every: mean number of steps in a round over the workers, at least 1.
        pace: "equal": H_r = every; "speed": H_r in proportion to the worker's speed.

    Example:
        >>> LocalSGD(every=16, pace="speed").every
        16
    """

    every: int = 8
    pace: Pace = "equal"

    paper: ClassVar[Paper | None] = Paper(
        authors="Stich",
        title="Local SGD Converges Fast and Communicates Little",
        venue="ICLR",
        year=2019,
        url="https://arxiv.org/abs/1805.09767",
    )
    traits: ClassVar[Traits] = ELASTIC

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """See `Method`."""
        longer = long_look(wishes)
        return Look(settings={**longer.settings, "every": wishes.every}), longer

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.every

    @property
    def equal_steps(self) -> bool:
        """See `Method`."""
        return self.pace == "equal"

    @property
    def form(self) -> str:
        """See `Method`."""
        return "localsgd"

    def __post_init__(self) -> None:
        check_rounds(self.every, self.pace)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        for ended in local_rounds(w, self.every, self.pace):
            average_models(w, ended)

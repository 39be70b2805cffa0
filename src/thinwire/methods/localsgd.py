"""Local SGD: average the models now and then."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

from thinwire.compress.rounding import Narrow
from thinwire.errors import check_choices
from thinwire.methods.base import Look, Method, Paper, Traits, Wishes, repr_without_defaults
from thinwire.methods.narrow import UNSENT, NarrowChanges, forget, sent_in_rounds
from thinwire.methods.outer import to_mean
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

    With `up` or `down` the workers send their change since the last common model. That model and
    the error memory are two more vectors in host memory.

    Args:
        every: mean number of steps in a round over the workers, at least 1.
        pace: "equal": H_r = every; "speed": H_r in proportion to the worker's speed.
        up: "int8", "fp16" or "bf16" rounds the change that a worker sends, with error feedback.
        down: likewise the sum that it receives. Two workers swap their changes and need only `up`.
        lr_scale: multiplies the learning rate of the local steps, if there are several workers.
            Adam divides by the gradient's noise, which is √P times as large in one worker's batch
            as in DDP's. A factor of √P therefore gives local steps the pace of DDP's.
        lr_ramp: steps in which that factor rises from 1. Early gradients are less noisy, so
            the whole factor can then be too much for a rate that is already high.
        scale_beta2: raises the β₂ of Adam and its relatives, or RMSprop's `alpha`, to the power of
            the worker's share of the global batch. The second moment then has as many samples as
            under DDP. It begins once the optimizer's bias correction has faded.

    Example:
        >>> LocalSGD(every=16, pace="speed").every
        16
    """

    every: int = 8
    pace: Pace = "equal"
    up: Narrow = "none"
    down: Narrow = "none"
    lr_scale: float = 1.0
    lr_ramp: int = 0
    scale_beta2: bool = False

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
        return "" if self.narrow else "localsgd"

    @property
    def narrow(self) -> bool:
        """Whether rounds travel in fewer bits."""
        return (self.up, self.down) != ("none", "none")

    @property
    def mean_form(self) -> Narrow:
        """See `Method`."""
        return self.down if self.up == "none" else self.up

    def __post_init__(self) -> None:
        check_rounds(self.every, self.pace, self.lr_scale, self.lr_ramp)
        check_choices(self)

    def __repr__(self) -> str:
        return repr_without_defaults(self, "up", "down", "lr_scale", "lr_ramp", "scale_beta2")

    def sent_bytes(
        self, numel: int, size: int, steps: int, hosts: tuple[int, ...] | None = None
    ) -> Sequence[int] | None:
        """See `Method`: known for rounds in fewer bits."""
        rounds = -(-steps // self.every)
        return (
            sent_in_rounds(numel, size, rounds, self.up, self.down, hosts) if self.narrow else None
        )

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        rounds = local_rounds(
            w, self.every, self.pace, lr_scale=self.lr_scale, lr_ramp=self.lr_ramp
        )
        if self.narrow and w.size > 1:
            theta = w.remember_model("theta", on_host=True)
            changes = NarrowChanges(w, theta, self.up, self.down)
            for ended in rounds:
                changes.exchange(ended.shares[w.rank], partial(to_mean, theta))
            return
        if self.narrow:  # they would be out of date when other workers come back
            forget(w, "theta", UNSENT)
        for ended in rounds:
            average_models(w, ended)

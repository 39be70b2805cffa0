"""SlowMo: Local SGD with a slow momentum on the averaged model."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar

import torch

from thinwire.methods.base import Method, Paper, Traits
from thinwire.methods.outer import GlobalModel
from thinwire.methods.rounds import LOCAL, check_outer, check_rounds, local_rounds
from thinwire.worker import Worker, step_work


@dataclass(frozen=True, kw_only=True)
class SlowMo(Method):
    """Local SGD whose rounds add up in a momentum that follows the learning rate.

    Traffic as Local SGD's; two more vectors in host memory. Unlike DiLoCo's, its momentum shrinks
    at once when the learning rate falls. The inner optimizer's state is kept from round to round.

    Update rule: H inner steps from θ to x_r; `u ← β·u + Σ_r s_r · (θ − x_r) / γ`;
    `θ ← θ − α·γ·u`.

    Departure from the paper, whose rate is constant within a round: γ is the sum of the round's
    learning rates.

    Args:
        every: H, at least 1.
        outer_lr: α, above 0.
        outer_momentum: β, at least 0 and below 1.

    Example:
        >>> SlowMo(outer_momentum=0.7).every
        12
    """

    every: int = 12
    outer_lr: float = 1.0
    outer_momentum: float = 0.5

    paper: ClassVar[Paper | None] = Paper(
        authors="Wang, Tantia, Ballas and Rabbat",
        title="SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum",
        venue="ICLR",
        year=2020,
        url="https://arxiv.org/abs/1910.00643",
    )
    traits: ClassVar[Traits] = replace(LOCAL, agree_after_rounds=True)
    proposed: ClassVar[bool] = False  # its steps take as long as Local SGD's

    def __post_init__(self) -> None:
        check_rounds(self.every)
        check_outer(self.outer_lr, self.outer_momentum)

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.every

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        theta = w.remember_model("theta", on_host=True)
        u = w.remember("momentum", torch.zeros_like(theta), ranks="alike")
        rates = w.remember(
            "rates", torch.zeros((), dtype=torch.float64, device="cpu"), ranks="alike"
        )

        def step(delta: torch.Tensor, part: slice, x: torch.Tensor) -> None:
            if gamma := float(rates):
                u[part].mul_(self.outer_momentum).add_(delta, alpha=1 / gamma)
                delta = u[part] * (self.outer_lr * gamma)
            x.copy_(theta[part].sub_(delta))

        for ended in local_rounds(w, self.every, stepped=lambda: rates.add_(w.lr)):
            model, share = GlobalModel(w, theta), ended.shares[w.rank]
            w.all_reduce_in_pieces(theta, partial(model.delta, share), partial(model.update, step))
            with w.phase("apply"):
                w.comm.spend(step_work(theta))
            rates.zero_()

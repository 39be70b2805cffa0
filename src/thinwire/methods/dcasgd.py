"""Asynchronous SGD with delay compensation.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

import torch

from thinwire.errors import check_choices
from thinwire.methods.base import Paper, Traits, Tuned
from thinwire.methods.ranges import check_at_least
from thinwire.methods.serving import STALE, Center, Message, Replies, Rule, Served, served_traits


@dataclass(frozen=True, kw_only=True)
class DCASGD(Served):
    """Asynchronous SGD whose server corrects each gradient for the model's change since its pull.

    Traffic and staleness are those of `asgd`. The server keeps one copy of the model per worker.

    Update rule at the server: `x ← x − lr · (g + λ · g ⊙ g ⊙ (x − x_i))`, x_i being the model last
    sent to worker i. A worker's first gradient is applied as it is.

    Departure: one mean square serves all workers; the authors' Multiverso keeps one for each.

    Args:
        strength: λ, at least 0. The paper takes 2 with "adaptive" and 0.04 with "constant".
        scale: "adaptive" divides λ by the root of a moving mean of g ⊙ g, with decay 0.95.

    Example:
        >>> DCASGD(scale="constant", strength=0.04).shardable
        True
    """

    strength: float = 2.0
    scale: Literal["adaptive", "constant"] = "adaptive"

    paper: ClassVar[Paper | None] = Paper(
        authors="Zheng, Meng, Wang, Chen, Yu, Ma and Liu",
        title="Asynchronous Stochastic Gradient Descent with Delay Compensation",
        venue="ICML",
        year=2017,
        url="https://arxiv.org/abs/1609.08326",
    )
    traits: ClassVar[Traits] = served_traits("4·m up, 4·m down", "P−1 updates, compensated")
    shardable: ClassVar[bool] = True

    tuned: ClassVar[Tuned] = STALE

    def __post_init__(self) -> None:
        check_at_least(0, strength=self.strength)
        check_choices(self)

    def rule(self, center: Center) -> Rule:
        """See `Served`."""
        return _Rule(center, self)


def compensated(
    grad_P: torch.Tensor, moved_P: torch.Tensor, strength: float, squares_P: torch.Tensor | None
) -> torch.Tensor:
    """Estimate the gradient after the model has moved, with g ⊙ g as the Hessian's diagonal.

    Args:
        grad_P: before the move.
        moved_P: the model's change.
        strength: λ.
        squares_P: mean squares, by whose root λ is divided; None keeps it constant.
    """
    curvature_P = grad_P.square()
    if squares_P is not None:
        curvature_P.div_(squares_P.add(1e-7).sqrt_())
    return grad_P.addcmul(curvature_P, moved_P, value=strength)


class _Rule(Rule):
    saved = ("squares_P",)

    def __init__(self, center: Center, method: DCASGD):
        super().__init__(center)
        self.squares_P = torch.zeros_like(center.params) if method.scale == "adaptive" else None
        self._strength = method.strength
        self._sent: dict[int, torch.Tensor] = {}

    def commit(self, worker: int, message: Message) -> Replies:
        grad_P, params_P = message.tensors[0], self.center.params
        if self.squares_P is not None:
            self.squares_P.mul_(0.95).addcmul_(grad_P, grad_P, value=0.05)
            self.spend_passes(12)
        if worker in self._sent:
            moved_P = params_P - self._sent[worker]
            grad_P = compensated(grad_P, moved_P, self._strength, self.squares_P)
        self.spend_passes(11)
        self.center.apply(grad_P)
        self._sent[worker] = params_P.clone()
        return {worker: self.model()}

    def forget(self, worker: int) -> Replies:
        self._sent.pop(worker, None)
        return {}

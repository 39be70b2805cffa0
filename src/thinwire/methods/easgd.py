"""Asynchronous elastic averaging SGD.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

from thinwire.errors import InputError
from thinwire.gossip.steps import spend_passes
from thinwire.methods.base import Paper, Traits
from thinwire.methods.ranges import check_at_least
from thinwire.methods.serving import (
    Center,
    Commit,
    Message,
    Replies,
    Rule,
    Served,
    served_traits,
)
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class EASGD(Served):
    """Workers keep models of their own, each tied elastically to the server's.

    Nobody waits for another worker. Traffic per worker and step: m values up and m down, divided
    by `every`. The result is the server's model, which trails the workers'. Momentum stays local.

    Update rule, after `every` local steps: `d = α · (x_i − z)`, `z ← z + d`, `x_i ← x_i − d`,
    with α = β / P for the P workers present.

    Args:
        every: local steps between commits, at least 1.
        beta: β, in (0, 1].

    Example:
        >>> EASGD(every=16).period
        16
    """

    every: int = 4
    beta: float = 0.9

    paper: ClassVar[Paper | None] = Paper(
        authors="Zhang, Choromanska and LeCun",
        title="Deep Learning with Elastic Averaging SGD",
        venue="NeurIPS",
        year=2015,
        url="https://arxiv.org/abs/1412.6651",
    )
    traits: ClassVar[Traits] = served_traits("(4·m up, 4·m down) / every", "models stay apart")
    shardable: ClassVar[bool] = True
    local_steps: ClassVar[bool] = True

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.every

    def __post_init__(self) -> None:
        check_at_least(1, every=self.every)
        if not 0 < self.beta <= 1:
            raise InputError(f"beta = {self.beta}: it must be above 0 and at most 1")

    def rule(self, center: Center) -> Rule:
        """See `Served`."""
        return _Rule(center, self.beta)

    def work(self, w: Worker, commit: Commit) -> None:
        """See `Served`."""
        for batch in w.batches(steps=math.inf):
            w.apply(w.gradient(batch))
            if (w.steps + 1) % self.every:
                continue
            reply = commit(Message((w.params,)))
            if reply is None:
                return
            with w.phase("apply"):
                w.params.sub_(reply.tensors[0].to(w.params.device))
                spend_passes(w, 3)
        if w.steps % self.every:
            commit(Message((w.params,)))


class _Rule(Rule):
    def __init__(self, center: Center, beta: float):
        super().__init__(center)
        self._beta = beta

    def commit(self, worker: int, message: Message) -> Replies:
        force_P = (message.tensors[0] - self.center.params).mul_(self._beta / len(self.workers))
        self.center.params.add_(force_P)
        self.spend_passes(8)
        return {worker: Message((force_P,))}

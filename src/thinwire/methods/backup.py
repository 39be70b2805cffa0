"""Synchronous SGD with backup workers.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch

from thinwire.methods.base import Paper, Traits, Tuned
from thinwire.methods.ranges import check_at_least
from thinwire.methods.serving import Center, Message, Replies, Rule, Served, served_traits


@dataclass(frozen=True, kw_only=True)
class BackupWorkers(Served):
    """Each step averages the first gradients that arrive and drops the late ones.

    No stale gradient is applied. It suits stragglers that change from step to step: a machine that
    is always late contributes nothing, and neither do data that only it has. Dropped batches count
    toward the run's samples. Traffic per worker and step: m values up and m down.

    Update rule: `x ← x − lr · Σ_i s_i · g_i(x)` over the first P − `spare` workers, at least one,
    s_i being their shares of those samples.

    Args:
        spare: workers that a step doesn't wait for, at least 0.

    Example:
        >>> BackupWorkers(spare=2).spare
        2
    """

    spare: int = 1

    paper: ClassVar[Paper | None] = Paper(
        authors="Chen, Pan, Monga, Bengio and Jozefowicz",
        title="Revisiting Distributed Synchronous SGD",
        venue="arXiv",
        year=2016,
        url="https://arxiv.org/abs/1604.00981",
    )
    traits: ClassVar[Traits] = served_traits("4·m up, 4·m down", "none")
    waits_for_faster: ClassVar[bool] = True

    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.2}}}

    def __post_init__(self) -> None:
        check_at_least(0, spare=self.spare)

    def rule(self, center: Center) -> Rule:
        """See `Served`."""
        return _Rule(center, self.spare)


class _Rule(Rule):
    """A worker's clock is the step whose model it has."""

    saved = ("sum_P", "samples")

    def __init__(self, center: Center, spare: int):
        super().__init__(center)
        self.sum_P = torch.zeros_like(center.params)
        self.samples = 0
        self._spare = spare
        self._step = self._dropped = 0
        self._held: dict[int, None] = {}

    def commit(self, worker: int, message: Message) -> Replies:
        if self.workers[worker] < self._step:
            self.workers[worker] = self._step
            self._dropped += 1
            self.center.log(dropped=self._dropped)
            return {worker: self.model()}
        self.sum_P.add_(message.tensors[0], alpha=message.samples)
        self.spend_passes(3)
        self.samples += message.samples
        self._held[worker] = None
        return self._release()

    def forget(self, worker: int) -> Replies:
        self._held.pop(worker, None)
        return self._release()

    def _release(self) -> Replies:
        if len(self._held) < max(1, len(self.workers) - self._spare):
            return {}
        self.center.apply(self.sum_P.div_(max(1, self.samples)))
        self.sum_P.zero_()
        self.spend_passes(3)
        self._step += 1
        held, self._held, self.samples = self._held, {}, 0
        self.workers.update(dict.fromkeys(held, self._step))
        return dict.fromkeys(held, self.model())

"""Asynchronous SGD with a parameter server."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from thinwire.errors import check_choices
from thinwire.methods.base import Paper, Traits, Tuned
from thinwire.methods.serving import STALE, Center, Message, Replies, Rule, Served, served_traits


@dataclass(frozen=True, kw_only=True)
class ASGD(Served):
    """Each worker sends its gradient to the server and goes on with what comes back.

    Nobody waits for anybody: slow machines contribute less. Traffic per worker and step: m values
    up and m down; all of it crosses the server's link. Staleness: the updates of others between a
    worker's pull and its push, P−1 on average for equal speeds.

    The server owns the parameters, the optimizer state (momentum too) and the learning rate; the
    workers only take gradients. It runs beside worker 0 and shares its processor and link.

    Update rule at the server, on each arrival: `x ← x − lr · g_i(x_stale)`.

    Args:
        rate: "constant", or "staleness": each gradient is divided by its staleness (Zhang, Gupta,
            Lian and Liu 2016).

    Example:
        >>> ASGD().num_servers
        1
    """

    rate: Literal["constant", "staleness"] = "constant"

    paper: ClassVar[Paper | None] = Paper(
        authors="Dean, Corrado, Monga, Chen, Devin, Mao, Ranzato, Senior, Tucker, Yang, Le and Ng",
        title="Large Scale Distributed Deep Networks",
        venue="NeurIPS",
        year=2012,
    )
    traits: ClassVar[Traits] = served_traits("4·m up, 4·m down", "P−1 updates on average")
    shardable: ClassVar[bool] = True

    tuned: ClassVar[Tuned] = STALE

    def __post_init__(self) -> None:
        check_choices(self)

    def rule(self, center: Center) -> Rule:
        """See `Served`."""
        return _Rule(center, self.rate == "staleness")


class _Rule(Rule):
    def __init__(self, center: Center, divides: bool):
        super().__init__(center)
        self._divides = divides
        self._version = 0
        self._given: dict[int, int] = {}

    def commit(self, worker: int, message: Message) -> Replies:
        gradient = message.tensors[0]
        # A worker's first gradient is taken to be as stale as the average one.
        staleness = self._version - self._given.get(worker, self._version - len(self.workers) + 1)
        if self._divides and staleness > 1:
            gradient = gradient / staleness
            self.spend_passes(2)
        self.center.apply(gradient)
        self._version += 1
        self._given[worker] = self._version
        return {worker: self.model()}

    def forget(self, worker: int) -> Replies:
        self._given.pop(worker, None)
        return {}

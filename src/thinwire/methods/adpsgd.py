"""AD-PSGD: pairs average their models while everybody goes on computing.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch

from thinwire.errors import check_choices
from thinwire.gossip import steps
from thinwire.gossip.hub import average_all
from thinwire.methods.base import Method, Paper, Traits, Tuned
from thinwire.wire.base import ANY
from thinwire.worker import Batch, Received, Worker
from thinwire.worker.batches import split_batch


@dataclass(frozen=True, kw_only=True)
class ADPSGD(Method):
    """Even ranks average with random odd ranks, and no step waits for a message.

    Traffic: m values each way for an average, and at most one average under way for each even
    rank. A slower link means more local steps between averages, without a bound; the record counts
    them as `averages`. The run ends with one average of all models.

    Update rule: an even rank i sends x_i. Before its next update the peer j takes
    `d = (x_i − x_j) / 2` and `x_j ← x_j + d`, and answers; when that has come, `x_i ← x_i − d`.
    Meanwhile both step, `x ← x − lr · g(x_stale)`. The paper averages in a second thread under a
    lock; sending d keeps the sum of the models without one.

    Args:
        pace: "equal": all take as many steps; "speed": in proportion to their machines' speeds, so
            that a slow machine doesn't hold up the end.

    Example:
        >>> ADPSGD(pace="speed").equal_steps
        False
    """

    pace: Literal["equal", "speed"] = "equal"

    paper: ClassVar[Paper | None] = Paper(
        authors="Lian, Zhang, Zhang and Liu",
        title="Asynchronous Decentralized Parallel Stochastic Gradient Descent",
        venue="ICML",
        year=2018,
        url="https://arxiv.org/abs/1710.06952",
    )
    traits: ClassVar[Traits] = Traits(
        traffic="up to 4·m",
        staleness="the steps of one round trip",
        agree=True,
        evaluate_at="call",
        packets_only=True,
        resumable=True,
    )
    # It never waits, so samples per second say nothing about the links.
    proposed: ClassVar[bool] = False
    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.1}}}

    @property
    def equal_steps(self) -> bool:
        """See `Method`: all come by the same steps, though not at the same time."""
        return self.pace == "equal"

    @property
    def sample_steps(self) -> int:
        """See `Method`."""
        return steps.SAMPLE_STEPS

    def __post_init__(self) -> None:
        check_choices(self)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        side = _Passive(w) if w.rank % 2 else _Active(w)
        for batch in _by_speed(w) if self.pace == "speed" else steps.evaluated_batches(w, "first"):
            gradient_P = steps.weighted_gradient(w, batch)
            with w.phase("merge"):
                side.poll()
            w.apply(gradient_P)
            if w.steps % w.plan.log_every == 0:
                w.log(averages=side.averages)
        with w.phase("merge"):
            side.wait_for_end()
        average_all(w)


def _by_speed(w: Worker) -> Iterator[Batch]:
    """This worker's share of all batches, spread evenly over the steps of the plan."""
    rates = [s / b for s, b in zip(w.plan.speeds, w.plan.shares, strict=True)]
    total = w.plan.steps
    own = split_batch(total * w.size, rates, w.size)[w.rank]
    for done in range(w.steps, total):
        first, last = done * own // total, (done + 1) * own // total
        w.keep_pace(done, first, (1, last - first))
        w.evaluate(done)
        yield from w.batches(last - first)


class _Active:
    """An even rank: asks one peer at a time."""

    def __init__(self, w: Worker):
        self.averages = 0
        self._w = w
        self._peers = range(1, w.size, 2)
        self._asked: int | None = None

    def poll(self) -> None:
        w = self._w
        # From anybody: a program that was restarted from a checkpoint may still be owed an answer.
        while self._peers and (answer := w.receive(ANY, steps.tag_of(w), until=w.comm.now())):
            self._take(answer)
        if self._peers and self._asked is None:
            self._asked = self._peers[
                int(torch.randint(len(self._peers), (), generator=w.rng, device="cpu"))
            ]
            w.send(self._asked, w.params, steps.tag_of(w))

    def wait_for_end(self) -> None:
        w = self._w
        if self._asked is not None:
            self._take(w.receive(self._asked, steps.tag_of(w)))
        for peer in self._peers:
            w.send(peer, torch.empty(0, device="cpu"), steps.tag_of(w))

    def _take(self, answer: Received) -> None:
        w, (peer, half_P) = self._w, answer
        if peer == self._asked:
            w.params.sub_(half_P.to(w.params.device))
            steps.spend_passes(w, 3)
            self._asked = None
            self.averages += 1


class _Passive:
    """An odd rank: answers until every even one has sent an empty message."""

    def __init__(self, w: Worker):
        self.averages = 0
        self._w = w
        self._active = len(range(0, w.size, 2))

    def poll(self) -> None:
        w = self._w
        for _ in range(self._active):  # no more, or fast peers could keep it from stepping
            request = w.receive(ANY, steps.tag_of(w), until=w.comm.now())
            if request is None:
                break
            self._answer(request)

    def wait_for_end(self) -> None:
        while self._active:
            self._answer(self._w.receive(ANY, steps.tag_of(self._w)))

    def _answer(self, request: Received) -> None:
        w, (peer, theirs_P) = self._w, request
        if not theirs_P.numel():
            self._active -= 1
            return
        half_P = (theirs_P.to(w.params.device) - w.params).div_(2)
        w.params.add_(half_P)
        steps.spend_passes(w, 8)
        w.send(peer, half_P, steps.tag_of(w))
        self.averages += 1

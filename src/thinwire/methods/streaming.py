"""Streaming DiLoCo: one fragment of the model at a time, while training goes on."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Literal

import torch

from thinwire._base.flat import pieces
from thinwire.compress.differences import difference
from thinwire.errors import InputError, check_choices
from thinwire.methods.background import Reader, start_sum_in_pieces, start_sum_with_feedback
from thinwire.methods.base import (
    LONGER,
    Look,
    Method,
    Paper,
    Traits,
    Tuned,
    Wishes,
    repr_without_defaults,
)
from thinwire.methods.outer import outside, within
from thinwire.methods.rounds import LOCAL, check_outer, check_rounds
from thinwire.worker import Worker, step_work


@dataclass(frozen=True, kw_only=True)
class StreamingDiLoCo(Method):
    """DiLoCo whose fragments take turns, each travelling behind the next few steps.

    Traffic as DiLoCo's times `bits` / 32, in bursts that are `fragments` times smaller. Nobody
    waits if `delay` steps last as long as a fragment travels. Two more vectors and a fragment in
    host memory. Replicas differ until the end, where they are averaged; their mean is tested.

    Update rule, for each fragment every H steps: start `Δ = Σ_r s_r · (θ − x_r)`; τ steps later
    `u ← μ·u + Δ`, `θ ← θ − η · (Δ + μ·u)` and `x_r ← α·x_r + (1 − α)·θ`.

    That mixing drops a part of the τ steps, and what 4 bits have rounded away. `merge="keep"` isn't
    in the paper, and keeps both for the next round: x_r gets the change of θ in place of the change
    that it has sent. It then learns nearly as `diloco` does with the same settings.

    Departures from the paper: fragments are equal parts of the flat parameters, not sets of
    blocks; with 4 bits the sum is rounded, too, so that traffic doesn't grow with the workers.
    The default η is DiLoCo's 0.7; the paper's experiments use 0.4.

    Args:
        every: H, at least `fragments`.
        fragments: at least 1.
        delay: τ, from 0 to `every` / `fragments`.
        mixing: α, the share of the local model that stays; at least 0 and below 1.
        bits: of an outer gradient's value: 4 (E3M0) or 32.
        outer_lr: η, above 0.
        outer_momentum: μ, at least 0 and below 1.
        lr_scale: multiplies the learning rate of the local steps, as in `localsgd`.
        merge: how a worker takes in the new θ: "mix" by `mixing`, or "keep".

    Example:
        >>> StreamingDiLoCo(every=100, delay=5).fragments
        4
    """

    every: int = 30
    fragments: int = 4
    delay: int = 1
    mixing: float = 0.5
    bits: int = 4
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    lr_scale: float = 1.0
    merge: Literal["mix", "keep"] = "mix"

    paper: ClassVar[Paper | None] = Paper(
        authors="Douillard and others",
        title="Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch",
        venue="arXiv",
        year=2025,
        url="https://arxiv.org/abs/2501.18512",
    )
    traits: ClassVar[Traits] = replace(
        LOCAL,
        traffic="bits/4·m·(P−1)/P / every",
        staleness="up to `every` + `delay` local steps",
        packets_only=True,
    )
    tuned: ClassVar[Tuned] = {"text": {"": {"method.outer_lr": 1.0, "method.outer_momentum": 0.55}}}

    def __post_init__(self) -> None:
        check_rounds(self.every, lr_scale=self.lr_scale)
        check_outer(self.outer_lr, self.outer_momentum)
        if not 1 <= self.fragments <= self.every:
            raise InputError(f"fragments = {self.fragments}; allowed: 1 to every = {self.every}")
        if not 0 <= self.delay <= self.every // self.fragments:
            raise InputError(
                f"delay = {self.delay}; allowed: 0 to {self.every // self.fragments}, the steps "
                "from one fragment to the next (every / fragments)"
            )
        if not 0 <= self.mixing < 1:
            raise InputError(f"mixing = {self.mixing}: at least 0 and below 1 is needed")
        if self.bits not in (4, 32):
            raise InputError(f"bits = {self.bits}; valid: 4, 32")
        check_choices(self)
        if self.merge == "keep" and self.mixing != StreamingDiLoCo.mixing:
            raise InputError('mixing has no effect with merge="keep": leave one of them out')

    def __repr__(self) -> str:
        return repr_without_defaults(self, "lr_scale", "merge")

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """See `Method`."""
        settings = {"every": LONGER * wishes.every, "delay": min(5, wishes.every)}
        return (Look(settings=settings, longer=True, slow=True),)

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.every

    @property
    def alike_after(self) -> int:
        """See `Method`."""
        return self.every

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        count = self.fragments
        turns = {(f + 1) * self.every // count % self.every: f for f in range(count)}
        stream = _Stream(self, w)
        w.evaluate(w.steps, of="mean")
        for step, batch in enumerate(w.batches(), start=w.steps + 1):
            w.apply(w.gradient(batch), self.lr_scale)
            stream.wait_if_due(passed=1)
            if step % self.every in turns:
                stream.start(turns[step % self.every])
                stream.wait_if_due(passed=0)
            if step < w.plan.steps:
                w.evaluate(step, of="mean")
        stream.wait_if_due(passed=self.delay)
        stream.exchange_rest()
        w.evaluate(w.steps)


class _Stream:
    """The global model, and the fragment that is under way.

    What was sent is remembered, so that a resumed run sends it again.
    """

    def __init__(self, method: StreamingDiLoCo, w: Worker):
        self._method, self._w, mu = method, w, method.outer_momentum
        self._theta = theta = w.remember_model("theta", on_host=True)
        self._outer = w.optimizer(
            theta, lr=method.outer_lr, momentum=mu, nesterov=mu > 0, ranks="alike"
        )
        self._fragment = w.remember("fragment", torch.tensor(-1, device="cpu"), ranks="alike")
        self._steps_left = w.remember("steps_left", torch.tensor(0, device="cpu"), ranks="alike")
        self._senders = w.remember("senders", torch.tensor(0, device="cpu"), ranks="alike")
        ends = [len(theta) * f // method.fragments for f in range(method.fragments + 1)]
        self._parts = [slice(a, b) for a, b in itertools.pairwise(ends)]
        self._under_way: tuple[Callable[[], Reader], Reader | None] | None = None
        self._remember_sent()

    def _remember_sent(self) -> None:
        """Keep room for one fragment's outer gradient, and restore the one that was under way."""
        w, theta, fragment = self._w, self._theta, int(self._fragment)
        before = vars(w.state).pop("sent", None)
        numel = w.remember("numel", torch.tensor(len(theta), device="cpu"), ranks="alike")
        self._sent = w.remember("sent", theta.new_zeros(-(-len(theta) // len(self._parts))), "sum")
        if before is not None and fragment >= 0:
            part = self._parts[fragment]
            if len(before) == len(theta):  # a checkpoint that has it at its place in the model
                self._sent_of(part).copy_(before[part])
            elif numel == len(theta):
                self._sent.copy_(before)
            else:  # layers were unfrozen, which has moved the fragments
                self._write_delta(part)
        elif fragment >= 0 and w.rank < (senders := min(int(self._senders), w.size)):
            # The checkpoint lacks what was sent. Those who had sent it send the loaded model's.
            part = self._parts[fragment]
            difference(theta, w.params, 1 / senders, part, self._sent_of(part))
        numel.fill_(len(theta))

    def start(self, fragment: int) -> None:
        """Send a fragment's outer gradient."""
        part = self._parts[fragment]
        self._write_delta(part)
        self._fragment.fill_(fragment)
        self._senders.fill_(self._w.size)
        self._steps_left.fill_(self._method.delay)
        self._under_way = self._start_sum(part)

    def wait_if_due(self, passed: int) -> None:
        """Count steps that have passed; after the delay, take the outer step and merge."""
        fragment = int(self._fragment)
        if fragment < 0 or int(self._steps_left.sub_(passed)) > 0:
            return
        w, part = self._w, self._parts[fragment]
        wait, sent = self._under_way or self._start_sum(part)
        read = wait()
        with w.phase("apply"):
            for piece in pieces(self._theta[part]):
                place = slice(part.start + piece.start, part.start + piece.stop)
                if sent is None:
                    self._mix(place, read(piece))
                elif int(self._senders) == w.size:
                    self._keep(place, read(piece), sent(piece), self._share)
                else:  # resumed on another number: each has the senders' mean, which sent the sum
                    self._keep(place, read(piece), read(piece).clone(), 1.0)
            w.comm.spend(step_work(self._theta[part]))
        self._under_way = None
        self._fragment.fill_(-1)

    def _mix(self, place: slice, delta: torch.Tensor) -> None:
        w = self._w
        theta = torch.empty_like(w.params[place])
        self._outer.step_and_copy(delta, place, theta)
        for span in outside(place, w.frozen):
            w.params[span].lerp_(theta[within(place, span)], 1 - self._method.mixing)

    def _keep(self, place: slice, delta: torch.Tensor, sent: torch.Tensor, share: float) -> None:
        """`x ← x + (θ_new − θ) + sent / s`. Then x differs from θ by all that it hasn't sent."""
        w, theta = self._w, self._theta[place]
        before, change = theta.clone(), torch.empty_like(theta)
        self._outer.step_and_copy(delta, place, change)
        change.sub_(before).add_(sent, alpha=1 / share)
        for span in outside(place, w.frozen):
            x = w.params[span]
            x.add_(change[within(place, span)].to(x))

    def exchange_rest(self) -> None:
        """Make all replicas their mean."""
        for part in self._parts:
            self._write_delta(part)
            theta, read = self._theta[part], self._start_sum(part)[0]()
            for piece in pieces(theta):
                theta[piece].sub_(read(piece))
        self._w.params.copy_(self._theta)

    def _sent_of(self, part: slice) -> torch.Tensor:
        return self._sent[: part.stop - part.start]

    @property
    def _share(self) -> float:
        w = self._w
        return w.plan.shares[w.rank] / w.plan.global_batch

    def _write_delta(self, part: slice) -> None:
        difference(self._theta, self._w.params, self._share, part, self._sent_of(part))

    def _start_sum(self, part: slice) -> tuple[Callable[[], Reader], Reader | None]:
        """What waits for the sum and, with `merge="keep"`, what reads this worker's part of it."""
        # With the length: a sum from before layers were unfrozen may still be under way.
        key = f"fragment of {len(self._theta)}"
        arguments = self._w, self._sent_of(part), self._method.bits, key
        if self._method.merge == "keep":
            return start_sum_with_feedback(*arguments)
        return start_sum_in_pieces(*arguments), None

"""Streaming DiLoCo: one fragment of the model at a time, while training goes on."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Literal

import torch

from thinwire._base.flat import pieces
from thinwire.compress.differences import difference
from thinwire.compress.few_bits import prepare_few_bits
from thinwire.compress.rounding import MeanForm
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
from thinwire.methods.rounds import LOCAL, Pace, check_outer, check_rounds, ramped
from thinwire.worker import Worker, step_work
from thinwire.worker.batches import split_batch

_KEY = "fragment"
"""Of the sum that is under way, in `Worker.under_way`."""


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

    With `pace="speed"` faster workers take more of the steps, and s_r is a worker's share of the
    samples of H steps. Every worker takes at least one step between a fragment's start and its
    merge, and from there to the next start. So a longer `delay` allows more unequal speeds.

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
        lr_ramp: steps in which that factor rises from 1.
        scale_beta2: gives Adam's second moment as many samples as under DDP, as in `localsgd`.
        merge: how a worker takes in the new θ: "mix" by `mixing`, or "keep".
        pace: "equal": all workers take every step; "speed": in proportion to their speeds.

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
    lr_ramp: int = 0
    scale_beta2: bool = False
    merge: Literal["mix", "keep"] = "mix"
    pace: Pace = "equal"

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
        check_rounds(self.every, self.pace, self.lr_scale, self.lr_ramp)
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
        if self.pace == "speed" and len(self._stretch_ends) == self.every:
            raise InputError(
                f'pace="speed" has no effect with every = {self.every}, fragments = '
                f"{self.fragments} and delay = {self.delay}, because a fragment leaves or is "
                "merged after each step. Take a larger every, or delay = every / fragments"
            )
        check_choices(self)
        if self.merge == "keep" and self.mixing != StreamingDiLoCo.mixing:
            raise InputError('mixing has no effect with merge="keep": leave one of them out')

    def __repr__(self) -> str:
        return repr_without_defaults(self, "lr_scale", "lr_ramp", "merge", "pace", "scale_beta2")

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

    @property
    def mean_form(self) -> MeanForm:
        """See `Method`."""
        return "none" if self.bits == 32 else "e3m0"

    @property
    def equal_steps(self) -> bool:
        """See `Method`."""
        return self.pace == "equal"

    @property
    def _turns(self) -> dict[int, int]:
        """The fragment that leaves after a step, by the step's remainder of `every`."""
        count = self.fragments
        return {(f + 1) * self.every // count % self.every: f for f in range(count)}

    @property
    def _stretch_ends(self) -> tuple[int, ...]:
        """The steps from 1 to `every` after which a fragment leaves or is merged."""
        steps = (turn + later for turn in self._turns for later in (0, self.delay))
        return tuple(sorted({step % self.every or self.every for step in steps}))

    def steps_by_speed(self, done: int, speeds: Sequence[float]) -> Sequence[int]:
        """See `DealsSteps`.

        >>> method = StreamingDiLoCo(every=16, delay=2, pace="speed")
        >>> [method.steps_by_speed(done, (2.0, 1.0)) for done in (0, 2, 4, 6)]
        [(3, 1), (3, 1), (3, 1), (2, 2)]
        """
        size, dealt = len(speeds), _deal(self._stretch_ends, tuple(speeds))
        end = next(end for end in dealt if end > done % self.every)
        left = (end - done % self.every) * size
        return dealt[end] if left == sum(dealt[end]) else split_batch(left, speeds, size)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        done, turns, stream = w.steps, self._turns, _Stream(self, w)
        w.evaluate(done, of="mean")
        for length, samples in self._equally(w) if self.equal_steps else self._by_speed(w):
            done += length
            stream.wait_if_due(passed=length)
            if done % self.every in turns:
                stream.start(turns[done % self.every], samples[w.rank] / sum(samples))
                stream.wait_if_due(passed=0)
            if done < w.plan.steps:
                w.evaluate(done, of="mean")
        stream.wait_if_due(passed=self.every)
        stream.exchange_rest()
        w.evaluate(done)

    def _equally(self, w: Worker) -> Iterator[tuple[int, Sequence[int]]]:
        """Take steps. After each, yield 1 and how the samples are divided among the workers."""
        for step, batch in enumerate(w.batches(), w.steps):
            w.apply(w.gradient(batch), ramped(self.lr_scale, self.lr_ramp, step))
            yield 1, w.plan.shares

    def _by_speed(self, w: Worker) -> Iterator[tuple[int, Sequence[int]]]:
        """The same after each stretch, with its length in steps of the plan."""
        done, speeds = w.steps, w.plan.speeds
        dealt = _deal(self._stretch_ends, tuple(speeds))
        totals = [sum(counts) for counts in zip(*dealt.values(), strict=True)]
        samples = [steps * batch for steps, batch in zip(totals, w.plan.shares, strict=True)]
        # Where this worker's next batch lies in a task's data: counted back from the stretch's end.
        rounds, rest = divmod(done, self.every)
        last = next(end for end in dealt if end > rest)
        own = rounds * totals[w.rank] + sum(n[w.rank] for end, n in dealt.items() if end <= last)
        own = max(own - self.steps_by_speed(done, speeds)[w.rank], done > 0)
        while done < w.plan.steps:
            counts = self.steps_by_speed(done, speeds)
            if done + (length := sum(counts) // w.size) > w.plan.steps:
                length = w.plan.steps - done
                counts = split_batch(length * w.size, speeds, w.size)
            w.keep_pace(done, own, (length, counts[w.rank]))
            for taken, batch in enumerate(w.batches(counts[w.rank]), start=1):
                step = done + (taken * length - 1) // counts[w.rank]
                w.apply(w.gradient(batch), ramped(self.lr_scale, self.lr_ramp, step))
            if w.plan.steps == done:  # a user's loop has ended before this stretch
                return
            done, own = done + length, own + counts[w.rank]
            yield length, samples


@functools.lru_cache(maxsize=16)
def _deal(ends: tuple[int, ...], speeds: tuple[float, ...]) -> dict[int, tuple[int, ...]]:
    """By the end of each stretch of a round, the workers' steps in it. What rounding to whole steps
    takes from a worker in one stretch, it gets in a later one."""
    size, dealt = len(speeds), {}
    left = split_batch(ends[-1] * size, speeds, size)
    for start, end in itertools.pairwise((0, *ends)):
        dealt[end] = split_batch((end - start) * size, [max(n, 1e-9) for n in left], size)
        left = [n - taken for n, taken in zip(left, dealt[end], strict=True)]
    return dealt


class _Stream:
    """The global model, and the fragment that is under way.

    What was sent is remembered, so that a resumed run sends it again.
    """

    def __init__(self, method: StreamingDiLoCo, w: Worker):
        self._method, self._w, mu = method, w, method.outer_momentum
        self._theta = theta = w.remember_model("theta", on_host=True)
        if method.bits == 4:
            prepare_few_bits(theta)
        self._outer = w.optimizer(
            theta, lr=method.outer_lr, momentum=mu, nesterov=mu > 0, ranks="alike"
        )
        self._fragment = w.remember("fragment", torch.tensor(-1, device="cpu"), ranks="alike")
        self._steps_left = w.remember("steps_left", torch.tensor(0, device="cpu"), ranks="alike")
        self._senders = w.remember("senders", torch.tensor(0, device="cpu"), ranks="alike")
        ends = [len(theta) * f // method.fragments for f in range(method.fragments + 1)]
        self._parts = [slice(a, b) for a, b in itertools.pairwise(ends)]
        share = w.plan.shares[w.rank] / w.plan.global_batch
        self._share = torch.tensor(share, dtype=torch.float64, device="cpu")
        if not method.equal_steps or "share" in vars(w.state):
            w.remember("share", self._share, ranks="own")
        self._remember_sent()

    def _remember_sent(self) -> None:
        """Keep room for one fragment's outer gradient, and restore the one that was under way."""
        w, theta, fragment = self._w, self._theta, int(self._fragment)
        before, length = vars(w.state).pop("sent", None), -(-len(theta) // len(self._parts))
        numel = w.remember("numel", torch.tensor(len(theta), device="cpu"), ranks="alike")
        if _KEY in w.under_way and before is not None and len(before) == length:
            self._sent = w.remember("sent", before, "sum")  # the sum under way still reads it
            return
        w.under_way.pop(_KEY, None)
        self._sent = w.remember("sent", theta.new_zeros(length), "sum")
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

    def start(self, fragment: int, share: float) -> None:
        """Send a fragment's outer gradient, given this worker's share of the samples."""
        self.wait_if_due(passed=int(self._steps_left))  # a method with a longer delay has left it
        part = self._parts[fragment]
        self._share.fill_(share)
        self._write_delta(part)
        self._fragment.fill_(fragment)
        self._senders.fill_(self._w.size)
        self._steps_left.fill_(self._method.delay)
        self._w.under_way[_KEY] = self._start_sum(part)

    def wait_if_due(self, passed: int) -> None:
        """Count steps that have passed; after the delay, take the outer step and merge."""
        fragment = int(self._fragment)
        if fragment < 0 or int(self._steps_left.sub_(passed)) > 0:
            return
        w, part = self._w, self._parts[fragment]
        wait, sent = w.under_way.pop(_KEY, None) or self._start_sum(part)
        read = wait()
        with w.phase("apply"):
            for piece in pieces(self._theta[part]):
                place = slice(part.start + piece.start, part.start + piece.stop)
                if sent is None:
                    self._mix(place, read(piece))
                elif int(self._senders) == w.size:
                    self._keep(place, read(piece), sent(piece), float(self._share))
                else:  # resumed on another number: each has the senders' mean, which sent the sum
                    self._keep(place, read(piece), read(piece).clone(), 1.0)
            w.comm.spend(step_work(self._theta[part]))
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

    def _write_delta(self, part: slice) -> None:
        difference(self._theta, self._w.params, float(self._share), part, self._sent_of(part))

    def _start_sum(self, part: slice) -> tuple[Callable[[], Reader], Reader | None]:
        """What waits for the sum and, with `merge="keep"`, what reads this worker's part of it."""
        # With the length: a sum from before layers were unfrozen may still be under way.
        key = f"fragment of {len(self._theta)}"
        arguments = self._w, self._sent_of(part), self._method.bits, key
        if self._method.merge == "keep":
            return start_sum_with_feedback(*arguments)
        return start_sum_in_pieces(*arguments), None

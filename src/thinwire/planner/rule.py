"""The rule behind `plan` and `method="auto"`.

    exact gradients cost little time  ->  ssgd
    otherwise                         ->  continuous

`continuous` aims at DDP's loss within `TOLERANCE`. Only the run can tell whether its steps must
wait for their rounds to that end, so the rule counts with steps that don't.
This file doesn't import torch, so that a plan is printed at once.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import harmonic_mean
from typing import Any

from thinwire._base.advice import method_words
from thinwire._base.thin_rounds import (
    AVERAGE_BITS,
    DENSE_BITS,
    RoundForm,
    choose_form,
    header_bits,
    least_bits,
    waiting_bits,
)
from thinwire.units import format_rate, format_time

AS_FAST = 1.1
"""Exact gradients are taken if their step is at most this many times that of `continuous`."""

TOLERANCE = 2.0
"""Percent above DDP's final held-out loss that still count as near it."""

# The defaults of `methods.Continuous`, which can't be imported without torch.
MIN_STEPS = 1
"""At most one round begins in so many steps."""

MAX_STEPS = 32
"""A rank waits when it has taken so many steps without an average. See `Situation.max_steps`."""

FEWEST_ROUNDS = 10
"""A short training gets so low a `max_steps` that it has this many averages."""

# What a round of `continuous` costs.
VALUE_BYTES = round(DENSE_BITS / 8, 3)
"""Four bits, and a value's share of its block's scale."""

CODING_PASSES = 20
"""Encoding, decoding and merging take as long as so many passes over the parameters."""

_SIGN_PASSES, _PASSES_OF_A_BIT = 6, 23
"""The same for signs: selecting them, and coding and merging a bit of them for each parameter."""

STATE_BYTES = 12
"""In main memory, for each parameter: the common model in float32, and the fragments on their way.
See benchmarks/overheads/continuous.py."""

_LITTLE = 1.2
"""A speed-up over one machine that is within the error of its estimate."""


@dataclass(frozen=True, kw_only=True)
class Situation:
    """A training and its machines. Times are seconds.

    Args:
        step_times: forward, backward and optimizer, by machine.
        num_params: trained parameters.
        exchange: one all-reduce of them, with its latency.
        latency: an all-reduce of a few bytes.
        transfer: the part of `exchange` that the links' rates decide; None: all but `latency`.
        value_bytes: the size of a parameter.
        steps: of each machine in the whole training; None if unknown.
        embeddings: whether nearly all parameters are rows of which a batch uses few.
        by_speed: whether the loop lets faster machines take more steps.
        pass_time: in which the slowest machine reads 4 bytes for each parameter.
        detour: the time per byte of direct sends between all machines, over the all-reduce's.
        rate: the share of its size by which a step can move a weight; 0 if unknown.
        hosts: a number for the host of each machine, here a rank; None: each is its own.
        inside: the part of `exchange` that sums and spreads inside the hosts.
        batch_factors: each machine's batch in `step_times` over an equal one, if they differ.
    """

    step_times: tuple[float, ...]
    num_params: int
    exchange: float
    latency: float = 0.0
    transfer: float | None = None
    value_bytes: float = 4
    steps: int | None = None
    embeddings: bool = False
    by_speed: bool = True
    pass_time: float = 0.0
    detour: float = 1.0
    rate: float = 0.0
    hosts: tuple[int, ...] | None = None
    inside: float = 0.0
    batch_factors: tuple[float, ...] = ()

    @property
    def bit_time(self) -> float:
        """A round of `continuous` between the hosts, for each bit that it has of every weight."""
        transfer = self.exchange - self.latency if self.transfer is None else self.transfer
        between_hosts = max(transfer - self.inside, 0.0)
        return between_hosts * self.detour / (8 * self.value_bytes)

    @property
    def round_latency(self) -> float:
        """The time of such a round without bytes."""
        # A small all-reduce goes up and down a tree. A round is scattered and gathered by direct
        # sends, and two hosts simply swap it.
        one_way = self.latency / (2 * math.floor(math.log2(self.num_hosts)))
        return one_way * (1 if self.num_hosts == 2 else 2)

    @property
    def headers(self) -> float:
        """See `header_bits`."""
        return header_bits(max(self.num_params, 1), len(self.step_times))

    @property
    def num_hosts(self) -> int:
        """The ends of the slow links. Ranks that all share one host count as hosts."""
        count = len(set(self.hosts or ()))
        return count if count > 1 else len(self.step_times)

    @property
    def max_steps(self) -> int:
        """The setting that a bare `continuous` gets: a short training has a lower bound."""
        if not self.steps:
            return MAX_STEPS
        return min(max(self.steps // FEWEST_ROUNDS, 4), MAX_STEPS)

    @property
    def equal_batch_times(self) -> tuple[float, ...]:
        """The step times if all batches were equal: a short step may only have a small batch."""
        factors = self.batch_factors or (1.0,) * len(self.step_times)
        return tuple(time / factor for time, factor in zip(self.step_times, factors, strict=True))


@dataclass(frozen=True, kw_only=True)
class Option:
    """A way to train. Seconds and bytes are those of a worker's mean step.

    Args:
        method: its name.
        settings: those that differ from a bare name's.
        machines: the number of machines that it uses.
        compute: includes waiting for the slowest machine.
        codec: compressing and merging.
        communication: on the wire.
        latency: the part of `communication` that no faster link would save.
        waiting: the part of `communication` that no computation hides.
        sent: bytes.
        every: the steps from one round to the next.
        bits: that a round of `continuous` carries for each weight.
        cover: the time for its bytes from which the steps would wait, however thin the rounds get.
    """

    method: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    machines: int
    compute: float
    codec: float = 0.0
    communication: float = 0.0
    latency: float = 0.0
    waiting: float = 0.0
    sent: float = 0.0
    every: float = 1.0
    bits: float = DENSE_BITS
    cover: float = 0.0

    @property
    def step_time(self) -> float:
        """Seconds."""
        return self.compute + self.codec + self.waiting

    @property
    def batch_time(self) -> float:
        """Seconds for each batch that one of its machines trains on."""
        return self.step_time / self.machines

    @property
    def host_bytes(self) -> int:
        """The method's state in main memory, for each parameter."""
        return STATE_BYTES if self.method == "continuous" else 0

    @property
    def arguments(self) -> str:
        """As `tw.distribute` and the callbacks take it; in a script with `--method`, that flag."""
        return method_words(self.method, **self.settings)


def advise(situation: Situation, allowed: Callable[[Option], bool] = lambda _: True) -> Advice:
    """Exact gradients where they cost little time, and `continuous` otherwise.

    Args:
        situation: the training and its machines.
        allowed: whether an option can run, for example in memory. If neither can, the advice is
            `ssgd`.

    >>> fast = Situation(step_times=(0.5, 0.5), num_params=600_000, exchange=0.02)
    >>> slow = Situation(step_times=(0.5, 0.5), num_params=600_000, exchange=2.0)
    >>> advise(fast).best.method, advise(slow).best.method
    ('ssgd', 'continuous')
    """
    if len(situation.step_times) == 1:
        alone = Option(method="alone", machines=1, compute=situation.step_times[0])
        return Advice(situation=situation, best=alone)
    exact = _exact(situation)
    continuous = _continuous(situation)
    if not allowed(continuous):
        return Advice(situation=situation, best=exact)
    if allowed(exact) and exact.step_time <= AS_FAST * continuous.step_time:
        return Advice(situation=situation, best=exact, other=continuous)
    return Advice(situation=situation, best=continuous, other=exact)


def _exact(situation: Situation) -> Option:
    """Each step waits for the slowest machine, and then for the exchange."""
    return Option(
        method="ssgd",
        machines=len(situation.step_times),
        compute=max(situation.step_times),
        communication=situation.exchange,
        latency=situation.latency,
        waiting=situation.exchange,
        sent=_sent(situation, situation.value_bytes),
    )


def _continuous(situation: Situation) -> Option:
    """Rounds run beside the steps. On a slower link they get thinner, until the ranks must wait."""
    times = situation.step_times
    if not situation.by_speed:
        times = (max(times),) * len(times)
    compute = harmonic_mean(times)
    form = _form(situation, min(times), is_waiting=False)
    transfer = _transfer_time(situation, form.bits)
    # Rounds overlap, which hides their latency but doesn't widen the link.
    round_time = situation.round_latency + transfer
    interval = max(transfer, round_time / form.most_rounds)

    # Rounds leave in a burst, so a step that misses them waits for their end and then for its own
    # round. Few signs count for fewer steps.
    most_steps = min(
        (situation.max_steps + form.most_rounds - 1) / (2 * form.most_rounds),
        situation.max_steps * form.bits / AVERAGE_BITS,
    )
    every = min(max(interval / compute, MIN_STEPS), most_steps)
    codec = _coding_time(situation, form) / every
    step_time = harmonic_mean([max(time + codec, interval / most_steps) for time in times])
    communication = min(round_time / every, step_time)

    thinnest = least_bits(MIN_STEPS, situation.max_steps, situation.headers)
    least_transfer = _transfer_time(situation, thinnest) / (situation.max_steps * thinnest)
    headroom = max(transfer / every / least_transfer, 1.0) if least_transfer else 1.0
    return Option(
        method="continuous",
        machines=len(times),
        compute=compute,
        codec=codec,
        communication=communication,
        latency=max(communication - transfer / every, 0.0),
        waiting=max(step_time - harmonic_mean([time + codec for time in times]), 0.0),
        sent=_round_bytes(situation, form) / every,
        every=every,
        bits=form.bits,
        cover=headroom * (compute + codec),
    )


def while_waiting(situation: Situation) -> Option:
    """`continuous` while each step waits for the slowest machine, and then for its own round."""
    compute = max(situation.step_times)
    form = _form(situation, compute, is_waiting=True)
    round_time = situation.round_latency + _transfer_time(situation, form.bits)
    return Option(
        method="continuous",
        machines=len(situation.step_times),
        compute=compute,
        codec=_coding_time(situation, form),
        communication=round_time,
        latency=situation.round_latency,
        waiting=round_time,
        sent=_round_bytes(situation, form),
        bits=form.bits,
    )


def _form(situation: Situation, step: float, is_waiting: bool) -> RoundForm:
    return choose_form(
        step=step,
        latency=situation.round_latency,
        bit_time=situation.bit_time,
        headers=situation.headers,
        min_steps=MIN_STEPS,
        max_steps=situation.max_steps,
        least=waiting_bits(step, situation.bit_time) if is_waiting else 0.0,
    )


def _transfer_time(situation: Situation, bits: float) -> float:
    """The time that the bytes of a round take, if it has so many bits for each weight."""
    return (bits + situation.headers) * situation.bit_time + bits / DENSE_BITS * situation.inside


def _coding_time(situation: Situation, form: RoundForm) -> float:
    passes = _SIGN_PASSES + _PASSES_OF_A_BIT * form.bits if form.height else CODING_PASSES
    return passes * situation.pass_time


def _round_bytes(situation: Situation, form: RoundForm) -> float:
    headers = situation.headers * situation.num_params / 8
    return form.bits / DENSE_BITS * _sent(situation, VALUE_BYTES) + headers


def _sent(situation: Situation, value_bytes: float) -> float:
    """A rank's mean bytes in one sum, if a value takes `value_bytes` between the hosts."""
    ranks = len(situation.step_times)
    between_hosts = (situation.num_hosts - 1) * value_bytes
    inside_hosts = (ranks - situation.num_hosts) * situation.value_bytes
    return 2 * (between_hosts + inside_hosts) * situation.num_params / ranks


@dataclass(frozen=True, kw_only=True)
class Advice:
    """What to do in a situation, and the sentences that tell it.

    Args:
        situation: as asked.
        best: the advised way on all machines.
        other: the way that the rule has compared it with, if any.
    """

    situation: Situation
    best: Option
    other: Option | None = None

    @property
    def one_machine(self) -> bool:
        """Whether the fastest machine alone would train on the same samples as soon."""
        return min(self.situation.equal_batch_times) <= self.best.batch_time

    @property
    def announcement(self) -> str:
        """What `auto` prints."""
        return self.announce("auto chose")

    def announce(self, opening: str, fastest: str = "") -> str:
        """The advised way with its reason, and a warning if one machine is about as fast.

        Args:
            opening: the words before the way.
            fastest: what the fastest machine is called, if not by its rank.
        """
        choice = f"{opening} {self.best.arguments}: {self._reason()}."
        return " ".join(filter(None, [choice, self._fewer(lambda _: fastest)]))

    def briefly(self, opening: str, host_names: Sequence[str], link_rate: float) -> list[str]:
        """As `announce`, for a user who knows no method's name. The warning is a line of its own.

        Args:
            opening: the words before the way.
            host_names: the name of each rank's host; empty if they are unknown.
            link_rate: bytes a second; 0 if unknown.
        """
        way = "exact gradients, as in DDP"
        if self.best.method == "continuous":
            way = "local steps with continuous averaging"
        choice = (
            f"{opening} {way}: a step takes {self._step_words()}, and exchanging all gradients "
            f"takes {format_time(self.situation.exchange)}"
        )
        if link_rate:
            choice += f" at {format_rate(link_rate)}"
        fewer = self._fewer(lambda rank: host_names[rank] if host_names else "")
        return [line[0].lower() + line[1:] for line in (choice, fewer) if line]

    def _step_words(self) -> str:
        times = self.situation.step_times
        if max(times) > AS_FAST * min(times):
            return f"{format_time(min(times))} to {format_time(max(times))}"
        return format_time(max(times))

    def _reason(self) -> str:
        if len(self.situation.step_times) == 1:
            return "there is one machine"
        return (
            f"a step takes {self._step_words()} and a full exchange "
            f"{format_time(self.situation.exchange)}; this way the link takes "
            f"{100 * self.best.waiting / self.best.step_time:.0f} % of the time"
        )

    def _fewer(self, name_of: Callable[[int], str]) -> str:
        """A sentence if one machine, or one host with its ranks, is about as fast by the clock.
        `name_of` gives the name of a rank's machine, or ""."""
        if self.best.machines == 1:
            return ""
        batch_times = _batch_times_alone(self.situation)
        rank = min(batch_times, key=batch_times.__getitem__)
        speedup = batch_times[rank] / self.best.batch_time
        if speedup > _LITTLE:
            return ""
        verdict = "would be faster" if speedup < 1 else "would be almost as fast"
        machine = name_of(rank) or f"that of rank {rank}"
        return f"One machine {verdict} on the same samples: try {machine} alone."


def _batch_times_alone(situation: Situation) -> dict[int, float]:
    """`Option.batch_time` of each host by itself, with exact gradients; by its first rank."""
    times = situation.equal_batch_times
    hosts = situation.hosts or ()
    if situation.num_hosts == len(times):
        return dict(enumerate(times))
    batch_times = {}
    for host, num_ranks in Counter(hosts).items():
        slowest = max(time for time, own in zip(times, hosts, strict=True) if own == host)
        exchange = situation.inside if num_ranks > 1 else 0.0
        batch_times[hosts.index(host)] = (slowest + exchange) / num_ranks
    return batch_times

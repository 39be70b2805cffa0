"""The rule behind `plan` and `method="auto"`.

    exact gradients cost little time  ->  ssgd
    otherwise                         ->  continuous

`continuous` aims at DDP's loss within `TOLERANCE`, and `Advice.warning` says when more is expected.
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
    MOST_SIGN_BITS,
    SIGNS_BELOW,
    least_bits,
    wire_seconds,
)
from thinwire.units import format_rate, format_time

AS_FAST = 1.1
"""Exact gradients are taken if their step is at most this many times that of `continuous`."""

TOLERANCE = 2.0
"""Percent above DDP's final held-out loss that still count as near it."""

# The defaults of `methods.Continuous`, which can't be imported without torch.
MIN_STEPS = 1
"""At most one round begins in so many steps, so that a fast link doesn't waste time on coding."""

MAX_STEPS = 32
"""A rank waits when it has taken so many steps without an average. See `Situation.max_steps`."""

FEWEST_ROUNDS = 10
"""A short training gets so low a `max_steps` that it has this many averages."""

FRAGMENTS = 4
"""A round averages the model in at least so many fragments, one after the other."""

LARGEST_FRAGMENT = 1 << 23
"""The most values in a fragment. A large model has more fragments."""

# What a round of `continuous` costs.
VALUE_BYTES = round(DENSE_BITS / 8, 3)
"""Four bits, and a value's share of its block's scale."""

CODING_PASSES = 100
"""Encoding, decoding and merging take as long as so many passes over the parameters."""

_SIGN_PASSES, _PASSES_OF_A_BIT = 15, 60
"""The same for signs: finding and merging them, and coding a bit of them for each parameter."""

STATE_BYTES = 12
"""In main memory, for each parameter: the common model in float32, and the fragments on their way.
See benchmarks/overheads/continuous.py."""

# Beyond any of these limits, `continuous` may end more than `TOLERANCE` above DDP's loss.
MOST_RANKS = 4
MOST_DRIFT = 0.5
"""For the other ranks' steps in an average, times `Situation.rate`. In the trainings of
benchmarks/choosing/advice.py, small transformers pass the tolerance at about 0.55."""

HIGHEST_RATE = 0.12
"""Of `Situation.rate`. Above a tenth, the bare name no longer dares to lengthen Adam's local steps
as much as they need, and a short training then falls behind DDP's."""

MOST_RATES = 0.16
"""For the sum of the other ranks' `Situation.rate`. Even the shortest rounds come a step late, and
a transformer that trains from scratch feels that."""

_USUAL_RATE = 0.045
"""Stands for a rate that says little. Four ranks may then take nearly four steps for an average."""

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
        value_bytes: the size of a parameter.
        steps: of each machine in the whole training; None if unknown.
        adapters: whether most of the model is frozen.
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
    value_bytes: float = 4
    steps: int | None = None
    adapters: bool = False
    embeddings: bool = False
    by_speed: bool = True
    pass_time: float = 0.0
    detour: float = 1.0
    rate: float = 0.0
    hosts: tuple[int, ...] | None = None
    inside: float = 0.0
    batch_factors: tuple[float, ...] = ()

    @property
    def transfer_time(self) -> float:
        """The time that the bytes of a round of `continuous` take between the hosts."""
        between_hosts = max(self.exchange - self.latency - self.inside, 0.0)
        return between_hosts * self.detour * VALUE_BYTES / self.value_bytes

    @property
    def telling_rate(self) -> float:
        """`rate`, or 0 where it says little: adapters and embeddings bear high rates."""
        return 0.0 if self.adapters or self.embeddings else self.rate

    @property
    def longest_round(self) -> float:
        """The most `Option.average_steps` with which the loss should end near DDP's."""
        return MOST_DRIFT / (max(len(self.step_times) - 1, 1) * (self.telling_rate or _USUAL_RATE))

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
    def num_fragments(self) -> int:
        """The fragments in which `continuous` sends the model."""
        return max(FRAGMENTS, math.ceil(self.num_params / LARGEST_FRAGMENT))

    @property
    def max_round_steps(self) -> float:
        """The most steps in a round. A step that just misses a fragment waits for a whole round,
        and then for that fragment's sum."""
        return self.max_steps / (1 + 1 / self.num_fragments)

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
        every: the steps of a round.
        bits: that a round of `continuous` carries for each weight.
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

    @property
    def step_time(self) -> float:
        """Seconds."""
        return self.compute + self.codec + self.waiting

    @property
    def average_steps(self) -> float:
        """The steps in which `continuous` sends one average. Signs need several rounds for it."""
        return self.every * max(AVERAGE_BITS / self.bits, 1.0)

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
    compute = harmonic_mean(times) if situation.by_speed else max(times)

    # A small all-reduce goes up and down a tree. A message is scattered and gathered by direct
    # sends, and two hosts simply swap it.
    one_way = situation.latency / (2 * math.floor(math.log2(situation.num_hosts)))
    message_latency = one_way * (1 if situation.num_hosts == 2 else 2)
    bit_time = situation.transfer_time / DENSE_BITS

    latency = message_latency
    seconds = wire_seconds(MIN_STEPS * min(times), latency)
    most_steps = situation.max_round_steps
    if seconds < SIGNS_BELOW * bit_time:
        least = least_bits(MIN_STEPS, situation.max_steps, 0.0)
        bits = min(max(seconds / bit_time, least), MOST_SIGN_BITS)
        most_steps = min(most_steps, situation.max_steps * bits / AVERAGE_BITS)
        passes = _SIGN_PASSES + _PASSES_OF_A_BIT * bits
    else:
        bits, passes = DENSE_BITS, CODING_PASSES
        latency = situation.num_fragments * message_latency
    thinness = bits / DENSE_BITS
    round_time = latency + thinness * (situation.transfer_time + situation.inside)

    every = min(max(round_time / compute, MIN_STEPS), most_steps)
    return Option(
        method="continuous",
        machines=len(times),
        compute=compute,
        codec=passes * situation.pass_time / every,
        communication=round_time / every,
        latency=latency / every,
        waiting=max(round_time / most_steps - compute, 0.0),
        sent=thinness * _sent(situation, VALUE_BYTES) / every,
        every=every,
        bits=bits,
    )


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
    def risk(self) -> str:
        """A clause with its cause if the loss may end more than `TOLERANCE` above DDP's, or ""."""
        best = self.best
        if best.method != "continuous":
            return ""
        if best.machines > MOST_RANKS:
            cause = f"more than {MOST_RANKS} ranks"
        elif self.situation.telling_rate > min(HIGHEST_RATE, MOST_RATES / (best.machines - 1)):
            cause = f"so high a learning rate on {best.machines} ranks"
        elif best.average_steps > self.situation.longest_round:
            cause = f"a link that carries one average in {math.ceil(best.average_steps)} steps"
        else:
            return ""
        return f"with {cause}, the loss may end more than {TOLERANCE:g} % above DDP's"

    @property
    def warning(self) -> str:
        """The `risk` and what to do about it, as sentences; otherwise ""."""
        if not (risk := self.risk):
            return ""
        return (
            f"{risk[0].upper()}{risk[1:]}. If the loss matters more than time, take exact "
            f"gradients with {method_words('ssgd')}."
        )

    @property
    def announcement(self) -> str:
        """What `auto` prints."""
        return self.announce("auto chose")

    def announce(self, opening: str, fastest: str = "") -> str:
        """The advised way with its reason, and any warnings.

        Args:
            opening: the words before the way.
            fastest: what the fastest machine is called, if not by its rank.
        """
        choice = f"{opening} {self.best.arguments}: {self._reason()}."
        return " ".join(filter(None, [choice, self.warning, self._fewer(lambda _: fastest)]))

    def briefly(self, opening: str, host_names: Sequence[str], link_rate: float) -> list[str]:
        """As `announce`, for a user who knows no method's name. Each warning is a line of its own.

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
        return [line[0].lower() + line[1:] for line in (choice, self.warning, fewer) if line]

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

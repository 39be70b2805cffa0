"""The ways to train that the rule chooses among, each with its time and its price in loss."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, geometric_mean
from typing import Any

from thinwire._base.advice import method_words
from thinwire._base.passes import code_bytes, coded_size, merge_bytes, selection_bytes
from thinwire.planner.losses import Measured, nearest_workloads

TOLERANCE = 2.0
"""Percent above DDP's final held-out loss that still count as near it."""

HOST_BYTES = {
    "diloco": 8,
    "narrow diloco": 12,
    "narrow localsgd": 8,
    "slowmo": 8,
    "sparseloco": 8,
    "streaming": 9,
}
"""The state of methods that keep it in main memory, per trained parameter; by `state_of`."""

ASSUMED_STEPS = 1000

_LENGTHS = (2, 4, 6, 8, 10, 12, 16, 20, 24, 32, 40, 50, 64, 80, 100, 160, 200, 320, 500)
_FRAGMENTS = 4
_PIECE = 1 << 18
_ROUNDED_FROM = 1 << 14
"""Values from which an evaluation sends few bits, as in `loop/shared/_mean.py`."""

_HIGH_RATE = 0.085
"""A relative rate above those of the table's dense trainings on two machines."""

_NOISE = 0.6
"""Percent by which a mean of three seeds may be off."""

_FOUR_BITS = 0.516
"""Bytes of a value under `streaming`, with its share of a scale."""

_NARROW = {"bf16": (2.0, 3, 4), "int8": (1.002, 10, 5)}
"""Bytes of a value, and the passes of `compress.cost.ROUND_PASSES`, which would import torch."""


@dataclass(frozen=True, kw_only=True)
class Situation:
    """What the advice depends on. Times are seconds.

    Args:
        step_times: forward, backward and optimizer, by machine.
        num_params: trained parameters.
        exchange: one all-reduce of them, with its latency.
        latency: an all-reduce of a few bytes.
        value_bytes: of a parameter.
        optimizer: its name in lower case.
        steps: of each machine in the whole training; None if unknown.
        adapters: whether most of the model is frozen.
        by_speed: whether the loop lets faster machines take more steps.
        pass_time: in which the slowest machine reads 4 bytes for each parameter.
        detour: by method, its time per byte over the all-reduce's, where links differ.
        fine_tune: whether the whole training moves the weights only a little.
        rate: the share of its size by which a step can move a weight; 0 if unknown.
        embeddings: whether most parameters are rows of which a sample uses few.
        hosts: a number for the host of each machine, here a rank; None: each is its own.
        inside: the part of `exchange` that sums and spreads inside the hosts.
        varying: whether the times of steps vary, as they do on real machines.
        shown_every: steps between the script's evaluations, and between its checkpoints.
        shown_at_end: whether the script asks for one model before the method has ended.
        shown_inside: how often in a step it does so at steps that have no period.
        shown_after_rounds: how often in a step it does so after rounds, whatever their length.
        gathered_every: steps between checkpoints for which rank 0 fetches every rank's state.
        batch_factors: each machine's batch in `step_times` over an equal one, if they differ.
    """

    step_times: tuple[float, ...]
    num_params: int
    exchange: float
    latency: float = 0.0
    value_bytes: float = 4
    optimizer: str = "adamw"
    steps: int | None = None
    adapters: bool = False
    by_speed: bool = True
    pass_time: float = 0.0
    detour: Mapping[str, float] = field(default_factory=dict)
    fine_tune: bool = False
    rate: float = 0.0
    embeddings: bool = False
    hosts: tuple[int, ...] | None = None
    inside: float = 0.0
    varying: bool = False
    shown_every: tuple[int, ...] = ()
    shown_at_end: bool = False
    shown_inside: float = 0.0
    shown_after_rounds: float = 0.0
    gathered_every: tuple[int, ...] = ()
    batch_factors: tuple[float, ...] = ()

    @property
    def ranks_of_hosts(self) -> tuple[int, ...]:
        """How many each host has. Ranks that all share one host count as hosts."""
        counts = tuple(Counter(self.hosts or ()).values())
        return counts if len(counts) > 1 else (1,) * len(self.step_times)

    @property
    def tables(self) -> tuple[Measured, ...]:
        """The measurements that are most like this training."""
        return _tables(self, len(self.step_times))


@dataclass(frozen=True, kw_only=True)
class Option:
    """A method with its settings. Seconds and bytes are those of a worker's mean step.

    Args:
        method: its name.
        settings: those that the advice sets.
        machines: that it uses.
        compute: includes waiting for the slowest machine.
        codec: compressing and merging.
        communication: on the wire.
        hidden: the part of that which computation hides.
        waiting: the part that it doesn't hide, without evaluations, checkpoints and the end.
        sent: bytes.
        extra: estimated samples to a loss, over those of `ssgd`.
        family: its row in the table of losses; "" for one that exchanges every gradient.
        latency: the part of `communication` that no faster link would save.
        price: percent by which its final held-out loss is expected above DDP's, at equal samples.
        risk: its price with a reserve for a workload that is unlike the measured ones.
    """

    method: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    machines: int
    compute: float
    codec: float = 0.0
    communication: float = 0.0
    hidden: float = 0.0
    waiting: float = 0.0
    sent: float = 0.0
    extra: float = 1.0
    family: str = ""
    latency: float = 0.0
    price: float = 0.0
    risk: float = 0.0

    @property
    def step_time(self) -> float:
        """Seconds."""
        return self.compute + self.codec + self.communication - self.hidden

    @property
    def cost(self) -> float:
        """In proportion to the estimated time to a loss."""
        return self.step_time * self.extra / self.machines

    @property
    def near_ddp(self) -> bool:
        """Whether it is expected to end within `TOLERANCE` of DDP's loss."""
        return self.risk <= TOLERANCE

    @property
    def narrow(self) -> bool:
        """Whether it sends 16 or 8 bits of a value that it could send whole."""
        return "up" in self.settings or "compress" in self.settings

    @property
    def every(self) -> int:
        """Steps of a round."""
        return self.settings.get("every", 1)

    @property
    def host_bytes(self) -> int:
        """The method's state in host memory, for each parameter. It has none on a device."""
        return HOST_BYTES.get(state_of(self.method, self.settings), 0)

    @property
    def spec(self) -> str:
        """As a command line takes it."""
        return ":".join([self.method, *(f"{k}={v}" for k, v in self.settings.items())])

    @property
    def arguments(self) -> str:
        """As `tw.distribute` and the callbacks take it; in a script with `--method`, that flag."""
        return method_words(self.method, **self.settings)


def state_of(method: str, settings: Mapping[str, Any]) -> str:
    """The name by which a method's memory is looked up.

    >>> state_of("localsgd", {"up": "int8"}), state_of("localsgd", {"every": 8})
    ('narrow localsgd', 'localsgd')
    """
    rounded = any(settings.get(key, "none") != "none" for key in ("up", "down"))
    return f"narrow {method}" if rounded and method in ("localsgd", "diloco") else method


def options_for(at: Situation, lengths: Sequence[int] = ()) -> Iterator[Option]:
    """Every candidate on all machines, of which there are two or more; with `lengths`, only rounds
    of so many steps."""
    yield _timed(at, "ssgd", {})
    if at.value_bytes > 2:
        yield _timed(at, "ssgd", {"compress": "bf16"})
    size, hosts = len(at.step_times), len(at.ranks_of_hosts)
    for every in lengths or _lengths(at):
        yield from _rounds(at, every, size, {})
        if hosts < size:
            yield from _rounds(at, every, hosts, {"site_every": 1})


def _lengths(at: Situation) -> list[int]:
    """Of rounds: the usual ones, and those that end where the script asks for one model."""
    moments = [
        *_distinct(at, at.shown_every),
        *([at.steps] if at.steps and at.shown_at_end else []),
    ]
    fitting = {n // parts for n in moments for parts in range(1, 17) if n % parts == 0}
    return sorted({*_LENGTHS, *(n for n in fitting if 8 <= n <= _LENGTHS[-1])})


def _tables(at: Situation, replicas: int) -> tuple[Measured, ...]:
    return nearest_workloads(
        at.optimizer, at.adapters, fine_tune=at.fine_tune, embeddings=at.embeddings, size=replicas
    )


def _rounds(
    at: Situation, every: int, replicas: int, levels: Mapping[str, int]
) -> Iterator[Option]:
    """With rounds of one length, in which so many models drift apart."""
    paces: list[tuple[dict[str, str], float, float]] = [({}, 0.0, 1.0)]
    if at.by_speed and not levels:
        uneven = max(at.step_times) / min(at.step_times)
        paces.append(({"pace": "speed"}, _paced_step(at, every), uneven))
    for family in _tables(at, replicas)[0].prices:
        method, *pairs = family.split(":")
        own = {key: float(value) for key, value in (pair.split("=") for pair in pairs)}
        own |= _ramp(at) if "lr_scale" in own else {}
        if levels and method == "localsgd":  # only diloco has two levels
            method, own = "diloco", {"outer_lr": 1.0, "outer_momentum": 0.0, **own}
        if not _suits(at, method, every, own) or (levels and method != "diloco"):
            continue
        forms = _NARROW if method in ("localsgd", "diloco") else ()
        for pace, step, uneven in paces:
            if method == "streaming":
                for option, length in _streaming(at, every, {**own, **pace}, step):
                    yield replace(option, **_loss(at, family, length, replicas, uneven))
                continue
            loss = _loss(at, family, every, replicas, uneven)
            for bits in ({}, *({"up": form, "down": form} for form in forms)):
                settings = {"every": every, **own, **levels, **bits, **pace}
                yield replace(_timed(at, method, settings, step), **loss)


def _ramp(at: Situation) -> dict[str, int]:
    """At a high rate, `lr_scale` rises over the first third of the training. With lower rates,
    adapters and embeddings that costs about half a point. No ramp above 500 steps is measured."""
    if at.rate < _HIGH_RATE or at.adapters or at.embeddings:
        return {}
    return {"lr_ramp": min(at.steps // 3, 500) if at.steps else 100}


def _streaming(
    at: Situation, every: int, own: Mapping[str, Any], step: float
) -> Iterator[tuple[Option, float]]:
    """With the delay that the table has measured, which is half of the steps between two fragments.
    Where that doesn't hide the link, also with the longest one that leaves a step without a
    fragment under way, for a change of the method. By speed, the slowest machine needs a step both
    within the delay and after it.

    Yields:
        The option, and the steps of a measured round whose changes are as old when they are merged.
    """
    slowest = max(at.step_times) * sum(1 / time for time in at.step_times) / len(at.step_times)
    least = max(2, math.ceil(slowest)) if "pace" in own else 1
    measured = every // (2 * _FRAGMENTS)
    if measured < least:
        return
    for delay in sorted({measured, every // _FRAGMENTS - least}):
        settings = {"every": every, "delay": delay, "merge": "keep", **own}
        option = _timed(at, "streaming", settings, step)
        yield option, every * (every / 2 + delay) / (every / 2 + measured)
        if not option.waiting:
            break


def _loss(at: Situation, family: str, every: float, replicas: int, uneven: float) -> dict[str, Any]:
    """The fields of an `Option` that tell its loss."""
    steps, tables = at.steps or ASSUMED_STEPS, _tables(at, replicas)
    found = (each.estimate(family, every, replicas, steps, uneven, at.rate) for each in tables)
    prices, extras = zip(*found, strict=True)
    price = fmean(prices) * _apart_inside(at, replicas)
    reserve = max(_NOISE, (max(prices) - fmean(prices)) / 2)
    if not (at.adapters or at.fine_tune):
        # Workloads that the table doesn't have paid more than expected for sparse rounds, and for
        # longer ones than it has.
        longer = max(steps / max(each.steps for each in tables), 1.0) ** 0.25
        reserve += 2 * max(math.log2(every / (32 * longer)), 0.0)
        reserve += family.startswith("sparseloco") / longer
    risk = max(price, fmean(prices) + reserve)
    return {"family": family, "price": price, "risk": risk, "extra": geometric_mean(extras)}


def _apart_inside(at: Situation, replicas: int) -> float:
    """The factor on the price if each of the replicas is several ranks that average their models
    after every step. With SGD that is exact. Adam's moments stay apart, which cost the small GPT a
    quarter more on two hosts of two ranks."""
    return 1 if "sgd" in at.optimizer else 1 + math.log(len(at.step_times) / replicas, replicas) / 4


def _suits(at: Situation, method: str, every: int, settings: Mapping[str, float]) -> bool:
    """Whether the training has enough rounds: outer momentum overshoots in few, and a sparse method
    must send each entry a few times. These limits lie within those of `methods.harm`."""
    rounds = (at.steps or ASSUMED_STEPS) / every
    if method == "streaming" and every % (2 * _FRAGMENTS):
        return False
    if method == "localsgd" and every == _LENGTHS[0]:  # for a loop whose ranks are already apart
        return rounds >= 1
    momentum, density = settings.get("outer_momentum", 0), settings.get("density", 1)
    if momentum and at.rate > 1.25 * max(each.rate or math.inf for each in at.tables):
        return False  # at twice its rate, momentum cost an autoencoder 2 % in rounds of 8 steps
    fewest = 2.5 if at.adapters or at.fine_tune else 4
    return rounds >= max(fewest, 2 / (1 - momentum), 2.5 / density)


def _paced_step(at: Situation, every: int) -> float:
    """Seconds of a mean step, where each machine takes a whole number of a round's steps."""
    times = at.step_times
    ideal = every * len(times) / sum(1 / time for time in times)
    counts = [max(1, round(ideal / time)) for time in times]
    longest = max(n * time for n, time in zip(counts, times, strict=True))
    # Where times vary, a round ends half a step late, however well these numbers fit.
    late = (ideal + max(times) / 2) / every if at.varying else 0.0
    return max(longest * len(times) / sum(counts), late)


def _timed(at: Situation, method: str, settings: Mapping[str, Any], step: float = 0.0) -> Option:
    """With equal steps, or with a mean step of so many seconds. Only one rank of each host sends
    over the link between the hosts."""
    size, ranks, every = len(at.step_times), at.ranks_of_hosts, settings.get("every", 1)
    hosts, dense = len(ranks), at.num_params * at.value_bytes
    whole = max(at.exchange - at.latency - at.inside, 0.0)
    byte_time = whole / (2 * (hosts - 1) / hosts * dense) * at.detour.get(method, 1.0)
    sent, hops, passes = _exchange(at, method, settings, ranks)
    exchanges = math.ceil(at.steps / every) / at.steps if at.steps else 1 / every
    inside = 1 if "site_every" in settings else exchanges
    transfer = sent * byte_time * exchanges + at.inside * inside
    compute, latency = step or max(at.step_times), hops * at.latency * exchanges
    codec, hidden, cover = passes * at.pass_time * exchanges, 0.0, 0.0
    if "up" in settings or "compress" in settings:  # one piece is rounded while another travels
        codec = max(codec - transfer, codec * min(_PIECE / at.num_params, 1))
    if method == "streaming":
        late = max(at.step_times) / 2 if at.varying else 0.0  # one rank's fragment leaves later
        cover = (compute * settings["delay"] - late) * _FRAGMENTS / every
    once = sent * byte_time + hops * at.latency
    waiting = max(once / every + at.inside * inside - cover, 0.0)
    if method == "streaming":  # its end sends all weights once more, and no step hides that
        shown, end = (every / at.steps, once / at.steps) if at.steps else (0.0, 0.0)
        total = latency + transfer
        hidden = max(min(total * (1 - shown), cover, total - waiting - end), 0.0)
    if method != "ssgd":
        equal_every = 0 if method == "streaming" else every
        moments = _moments(at, equal_every)
        transfer += moments * (
            whole * _mean_bytes(at, method, settings) / at.value_bytes + at.inside
        )
        latency += moments * 2 * at.latency  # the digests come first
        # Rank 0 fetches the optimizer's moments, any error feedback, and weights that differ.
        feedback = method in ("streaming", "sparseloco") or "up" in settings
        checkpoints = _inside_rounds(at, at.gathered_every, 0, last=True)
        copies = checkpoints * (1 + ("adam" in at.optimizer) + feedback)
        copies += _inside_rounds(at, at.gathered_every, equal_every, last=False)
        transfer += (size - ranks[0]) * copies * dense * byte_time
    return Option(
        method=method,
        settings=settings,
        machines=size,
        compute=compute,
        codec=codec,
        communication=latency + transfer,
        latency=latency,
        hidden=hidden,
        waiting=waiting,
        sent=(hosts * sent * exchanges + 2 * (size - hosts) * dense * inside) / size,
    )


def _moments(at: Situation, every: int) -> float:
    """How often in a step the script asks for one model while the ranks' models differ, which takes
    an exchange of all weights. They are equal after `every` steps, or never if that is 0."""
    moments = _inside_rounds(at, at.shown_every, every, last=False) + at.shown_inside
    if at.shown_at_end and not (every and at.steps and at.steps % every == 0):
        moments += 1 / (at.steps or ASSUMED_STEPS)
    return moments + (0 if every else at.shown_after_rounds)


def _mean_bytes(at: Situation, method: str, settings: Mapping[str, Any]) -> float:
    """Of a value in such an exchange; see `Method.mean_form`."""
    if method == "streaming" and at.num_params >= _ROUNDED_FROM:
        return _FOUR_BITS
    form = "int8" if method == "sparseloco" else settings.get("up")
    return _NARROW[form][0] if form and at.num_params >= _ROUNDED_FROM else max(4, at.value_bytes)


def _inside_rounds(at: Situation, periods: Sequence[int], every: int, *, last: bool) -> float:
    """How often in a step one of the periods ends, but no round of `every` steps; 0 is no rounds.
    With `last`, the training's last step counts."""

    def rate(period: int) -> float:
        return (at.steps - (not last)) // period / at.steps if at.steps else 1 / period

    return sum(rate(n) - (rate(math.lcm(n, every)) if every else 0) for n in _distinct(at, periods))


def _distinct(at: Situation, periods: Sequence[int]) -> list[int]:
    """The periods that end during the training, without the multiples of others."""
    due = {period for period in periods if period < (at.steps or math.inf)}
    return [period for period in sorted(due) if all(period % other for other in due - {period})]


def _exchange(
    at: Situation, method: str, settings: Mapping[str, Any], ranks: Sequence[int]
) -> tuple[float, float, float]:
    """Of one exchange: the bytes that a host sends, its latency over the all-reduce's, and the
    codec's passes over the parameters, which are those of `compress.cost`."""
    hosts, numel = len(ranks), at.num_params
    values, outer = 2 * (hosts - 1) / hosts * numel, 5 if method == "diloco" else 0
    if method == "streaming":
        swapped = sum(ranks) == 2
        passes = 100 + (0 if swapped else 65 / hosts)
        return values * _FOUR_BITS, _FRAGMENTS / (1 + swapped), passes
    if method == "sparseloco":
        size, kept = sum(ranks), max(1, int(settings["density"] * numel))
        moved = selection_bytes(numel) + code_bytes((size + 1) * kept) + merge_bytes(size * kept)
        sent = (size - min(ranks)) * (kept / 4 + coded_size(kept, numel))
        return sent, 1, 6 + moved / (4 * numel)
    if form := settings.get("up", settings.get("compress")):
        nbytes, rounding, widening = _NARROW[form]
        passes = rounding + widening * (2 if hosts == 2 else 2 - 1 / hosts)
        passes += 0 if method == "ssgd" else 3 + widening + outer
        # Two hosts swap their values; more pass them round a ring.
        return values * nbytes, 0.5 if hosts == 2 else (hosts - 1) / math.log2(hosts), passes
    return values * (max(4, at.value_bytes) if outer else at.value_bytes), 1, outer

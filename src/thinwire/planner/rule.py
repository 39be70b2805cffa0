"""The advice of `plan` and of `method="auto"`: the least lossy way that keeps the machines busy.

Every candidate costs the time of a step times the samples that it needs (`losses`). The cheapest
wins, but a lossy or more intricate method must beat a simpler one by a margin.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import geometric_mean
from typing import Any

from thinwire._base.passes import code_bytes, coded_size, merge_bytes, selection_bytes
from thinwire.errors import InputError
from thinwire.planner.losses import COMMAND, ROUNDS, Measured, nearest_workloads
from thinwire.units import format_time

ADVISED = {"ssgd": 1.0, "localsgd": 1.05, "diloco": 1.08, "streaming": 1.2, "sparseloco": 1.25}
"""The methods that may be advised, with their margins."""

HOST_BYTES = {"diloco": 8, "slowmo": 8, "sparseloco": 8, "streaming": 9}
"""The state of methods that keep it in main memory, per trained parameter."""

_LENGTHS = (2, 4, 8, 16, 20, 40, 100, 200, 500)
_ASSUMED_STEPS = 1000
_FEWEST_ROUNDS = 5
_FRAGMENTS = 4


@dataclass(frozen=True, kw_only=True)
class Situation:
    """What the advice depends on. Times are seconds.

    Args:
        step_times: forward, backward and optimizer on equal batches, by machine.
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
        sent: bytes.
        extra: estimated samples to a loss, over those of `ssgd`.
        family: its row in the table of losses; "" for an exact method.
    """

    method: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    machines: int
    compute: float
    codec: float = 0.0
    communication: float = 0.0
    hidden: float = 0.0
    sent: float = 0.0
    extra: float = 1.0
    family: str = ""

    @property
    def step_time(self) -> float:
        """Seconds."""
        return self.compute + self.codec + self.communication - self.hidden

    @property
    def cost(self) -> float:
        """In proportion to the estimated time to a loss."""
        return self.step_time * self.extra / self.machines

    @property
    def every(self) -> int:
        """Steps of a round."""
        return self.settings.get("every", 1)

    @property
    def host_bytes(self) -> int:
        """The method's state in host memory, for each parameter. It has none on a device."""
        return HOST_BYTES.get(self.method, 0)

    @property
    def spec(self) -> str:
        """As a command line takes it."""
        return ":".join([self.method, *(f"{k}={v}" for k, v in self.settings.items())])

    @property
    def arguments(self) -> str:
        """As `tw.distribute` and the callbacks take it."""
        given = {"method": self.method, **self.settings}
        return ", ".join(f"{k}={v!r}" for k, v in given.items()).replace("'", '"')


@dataclass(frozen=True, kw_only=True)
class Advice:
    """What to do in a situation.

    Args:
        situation: as asked.
        options: the best setting of each method on all machines, the advised one first.
        alone: the fastest machine by itself.
        one_machine: whether that is allowed, and reaches a loss sooner.
    """

    situation: Situation
    options: tuple[Option, ...]
    alone: Option
    one_machine: bool

    @property
    def best(self) -> Option:
        """The advised way on all machines."""
        return self.options[0]

    @property
    def speedup(self) -> float:
        """One machine's estimated time to a loss over that of `best`."""
        return self.alone.cost / self.best.cost

    @property
    def why(self) -> str:
        """The reason, as a clause."""
        times, best = self.situation.step_times, self.best
        if len(times) == 1:
            return "there is one machine"
        step = format_time(max(times))
        if max(times) > 1.1 * min(times):
            step = f"{format_time(min(times))} to {step}"
        waiting = (best.communication - best.hidden) / best.step_time
        return (
            f"a step takes {step} and a full exchange {format_time(self.situation.exchange)}; "
            f"this way the link takes {100 * waiting:.0f} % of the time"
        )

    @property
    def loss(self) -> str:
        """What is known of the cost in loss, as a sentence."""
        at, best = self.situation, self.best
        if not best.family:
            return "It is exact: it learns as DDP does."
        table = nearest_workloads(at.optimizer, at.adapters)[0]
        measured = list(zip(ROUNDS, table.samples[best.family], strict=False))
        for outside, what in (
            (at.optimizer not in ("sgd", "adam", "adamw"), f"the optimizer {at.optimizer}"),
            (best.every > measured[-1][0], f"rounds of {best.every} steps"),
            (best.machines > 2 * table.machines, f"{best.machines} machines"),
        ):
            if outside:
                return f"Its cost in loss is not known: nothing was measured with {what}."
        every, samples = min(measured, key=lambda pair: abs(math.log(pair[0] / best.every)))
        return (
            f"On {table.title} ({table.machines} machines, {table.steps} steps, every={every}) it "
            f"needed {samples:.2f} times DDP's samples to the same loss ({COMMAND}). For larger "
            "models that is not known."
        )

    @property
    def announcement(self) -> str:
        """What `auto` prints."""
        text = f"auto chose {self.best.arguments}: {self.why}."
        if self.best.machines == 1 or self.speedup > 1.2:
            return text
        times = self.situation.step_times
        verdict = "would be faster" if self.one_machine else "may be as fast"
        return f"{text} One machine {verdict}: try that of rank {times.index(min(times))} alone."


def advise(situation: Situation, allowed: Callable[[Option], bool] = lambda _: True) -> Advice:
    """The advice among the options that are allowed, such as those that fit in memory.

    Raises:
        InputError: none is.

    >>> fast = Situation(step_times=(0.5, 0.5), num_params=600_000, exchange=0.02)
    >>> advise(fast).best.arguments
    'method="ssgd"'
    """
    tables = nearest_workloads(situation.optimizer, situation.adapters)
    size = len(situation.step_times)
    extra = geometric_mean(min(each.alone, 1.0) ** math.log(size, each.machines) for each in tables)
    alone = Option(method="alone", machines=1, compute=min(situation.step_times), extra=extra)
    best: dict[str, Option] = {}
    for option in sorted(_options(situation, tables) if size > 1 else (), key=_with_margin):
        if option.method not in best and allowed(option):
            best[option.method] = option
    if not (best or allowed(alone)):
        raise InputError(f"no method can be advised: none of alone, {', '.join(ADVISED)} fits")
    options = tuple(best.values()) or (alone,)
    one_machine = alone.cost <= options[0].cost and allowed(alone)
    return Advice(situation=situation, options=options, alone=alone, one_machine=one_machine)


def _with_margin(option: Option) -> float:
    return option.cost * ADVISED[option.method] * (1.1 if "pace" in option.settings else 1.0)


def _options(at: Situation, tables: Sequence[Measured]) -> Iterator[Option]:
    size, steps = len(at.step_times), at.steps or _ASSUMED_STEPS
    yield _priced(at, "ssgd", {})
    for every in _LENGTHS:
        paced = _paced_step(at.step_times, every)
        for family in tables[0].samples:
            method, *pairs = family.split(":")
            own = {key: float(value) for key, value in (pair.split("=") for pair in pairs)}
            # Outer momentum slowed the fine-tune of benchmarks/finetune.py down by a third.
            if not _suits(method, every, own, steps) or (at.adapters and own.get("outer_momentum")):
                continue
            delay = {"delay": every // _FRAGMENTS} if method == "streaming" else {}
            option = _priced(at, method, {"every": every, **delay, **own})
            extra = geometric_mean(each.extra(family, every, size, steps) for each in tables)
            option = replace(option, family=family, extra=extra)
            yield option
            if at.by_speed and method != "streaming":
                yield replace(option, settings={**option.settings, "pace": "speed"}, compute=paced)


def _suits(method: str, every: int, settings: Mapping[str, float], steps: int) -> bool:
    """Outer momentum overshoots in few rounds, and a sparse method must send each entry a few
    times. The shortest rounds of `localsgd` always remain."""
    if method == "localsgd":
        return every <= max(steps / _FEWEST_ROUNDS, _LENGTHS[0])
    if method == "streaming" and every % _FRAGMENTS:
        return False
    share = min(1 - settings.get("outer_momentum", 0), 2 * settings.get("density", 1))
    return steps / every * share >= _FEWEST_ROUNDS


def _paced_step(times: tuple[float, ...], every: int) -> float:
    """Seconds of a mean step, where each machine takes a whole number of a round's steps."""
    ideal = every * len(times) / sum(1 / time for time in times)
    counts = [max(1, round(ideal / time)) for time in times]
    return max(n * time for n, time in zip(counts, times, strict=True)) * len(times) / sum(counts)


def _priced(at: Situation, method: str, settings: Mapping[str, Any]) -> Option:
    """With equal steps. A codec's passes over the parameters are those of `compress.cost`."""
    size, numel, every = len(at.step_times), at.num_params, settings.get("every", 1)
    values = 2 * (size - 1) / size * numel
    sent, latency, passes = values * at.value_bytes, at.latency, 0.0
    byte_time = max(at.exchange - at.latency, 0.0) / sent * at.detour.get(method, 1.0)
    if method == "diloco":
        sent, passes = values * max(4, at.value_bytes), 5
    elif method == "streaming":  # 4 bits and the scales
        sent, latency, passes = values * 0.516, _FRAGMENTS * latency, 100 + 65 / size
    elif method == "sparseloco":
        kept = max(1, int(settings["density"] * numel))
        sent = (size - 1) * (kept / 4 + coded_size(kept, numel))
        moved = selection_bytes(numel) + code_bytes((size + 1) * kept) + merge_bytes(size * kept)
        passes = 6 + moved / (4 * numel)
    compute, communication = max(at.step_times), (latency + sent * byte_time) / every
    return Option(
        method=method,
        settings=settings,
        machines=size,
        compute=compute,
        codec=passes * at.pass_time / every,
        communication=communication,
        hidden=min(communication, compute) if method == "streaming" else 0.0,
        sent=sent / every,
    )

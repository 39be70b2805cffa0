"""The advice of `plan` and of `method="auto"`: the fastest way that ends near DDP's loss.

Of the `options` that are expected to end within `TOLERANCE` of DDP's final held-out loss, those
about as fast as the fastest remain. Among them the one that reaches a given loss first wins, but a
lossy or more intricate method must beat a simpler one by a margin.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from thinwire.errors import InputError
from thinwire.planner.losses import COMMAND, LONGEST_ROUND, WORST_MISS, WORST_RUN, share_alone
from thinwire.planner.options import HOST_BYTES, TOLERANCE, Option, Situation, options_for
from thinwire.units import format_time

__all__ = [
    "ADVISED",
    "AS_FAST",
    "HOST_BYTES",
    "Advice",
    "Option",
    "Situation",
    "advise",
    "is_better",
]

ADVISED = {"ssgd": 1.0, "localsgd": 1.05, "diloco": 1.08, "streaming": 1.2, "sparseloco": 1.25}
"""The methods that may be advised, with their margins."""

AS_FAST = 1.1
"""A step time up to this multiple of another counts as equal to it."""

_LITTLE = 1.2
"""A speed-up over one machine that is within the error of its estimate."""


@dataclass(frozen=True, kw_only=True)
class Advice:
    """What to do in a situation.

    Args:
        situation: as asked.
        options: the best setting of each method on all machines, the advised one first. Where a
            method has no setting near DDP's loss, it is the one that reaches a loss first.
        alone: the fastest machine by itself.
        one_machine: whether that is allowed, and reaches a loss sooner.
        soonest: the option that reaches a loss first, however far from DDP's it ends.
    """

    situation: Situation
    options: tuple[Option, ...]
    alone: Option
    one_machine: bool
    soonest: Option | None = None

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
    def unmeasured(self) -> str:
        """What sets the advised way apart from all that was measured; "" if nothing does."""
        at, best = self.situation, self.best
        reasons = (
            (at.optimizer not in ("sgd", "adam", "adamw"), f"the optimizer {at.optimizer}"),
            (best.every > LONGEST_ROUND, f"rounds of {best.every} steps"),
            (best.machines > 2 * at.tables[0].machines, f"{best.machines} machines"),
        )
        return next((what for outside, what in reasons if outside and best.family), "")

    @property
    def loss(self) -> str:
        """The expected price in loss, as a sentence."""
        best = self.best
        if not best.family:
            if best.narrow:
                return "It rounds the gradients to 16 bits, and should end at DDP's loss."
            return "It is exact: it learns as DDP does."
        text = (
            f"Expect a final loss {best.price:.1f} to {best.price + WORST_MISS:.1f} % above DDP's, "
            f"or a lower one, judged by small trainings; one short run ended {WORST_RUN} % above"
        )
        if self.unmeasured:
            return f"{text}; nothing was measured with {self.unmeasured}."
        return f"{text} ({COMMAND})."

    @property
    def faster(self) -> str:
        """A sentence on what a higher price in loss would buy; "" if that is little."""
        best, other = self.best, self.soonest or self.best
        gain = best.step_time / other.step_time
        if other.near_ddp or gain < 1.5 or other.cost * _LITTLE > min(best.cost, self.alone.cost):
            return ""
        return (
            f"{other.arguments} would be {gain:.1f} times as fast, but may end more than "
            f"{TOLERANCE:g} % above DDP's loss: {other.price:.1f} % are expected."
        )

    @property
    def announcement(self) -> str:
        """What `auto` prints."""
        return self.announce("auto chose")

    def announce(self, opening: str, fastest: str = "", by_table: bool = True) -> str:
        """The advised way with its reason and its price.

        Args:
            opening: the words before the way.
            fastest: what the fastest machine is called, if not by its rank.
            by_table: whether the table of losses still holds for this training.
        """
        best = self.best
        loss = self.loss.replace(f" ({COMMAND})", "") if best.family or best.narrow else ""
        loss, faster = (loss, self.faster) if by_table else ("", "")
        told = f"{opening} {best.arguments}: {self.why}.", loss, self._fewer(fastest), faster
        return " ".join(filter(None, told))

    def _fewer(self, fastest: str) -> str:
        """A sentence if one machine, or one host with its ranks, is about as fast by the clock."""
        at, best, alone = self.situation, self.best, self.alone
        if at.batch_factors:  # a short step may only be that of a small batch
            pairs = zip(at.step_times, at.batch_factors, strict=True)
            at = replace(at, step_times=tuple(seconds / factor for seconds, factor in pairs))
            alone = replace(alone, compute=min(at.step_times))
        rank = at.step_times.index(min(at.step_times))
        if at.hosts and max(at.ranks_of_hosts) > 1:
            ways = {at.hosts.index(host): _one_host(at, host) for host in at.hosts}
            rank, alone = min(ways.items(), key=lambda pair: pair[1].step_time / pair[1].machines)
        gain = (best.machines / best.step_time) / (alone.machines / alone.step_time)
        if best.machines == 1 or gain > _LITTLE:
            return ""
        verdict = "would be faster" if gain < 1 else "would be almost as fast"
        machine = fastest or f"that of rank {rank}"
        return f"One machine {verdict} on the same samples: try {machine} alone."


def advise(situation: Situation, allowed: Callable[[Option], bool] = lambda _: True) -> Advice:
    """The advice among the options that are allowed, such as those that fit in memory.

    Raises:
        InputError: none is.

    >>> fast = Situation(step_times=(0.5, 0.5), num_params=600_000, exchange=0.02)
    >>> advise(fast).best.arguments
    'method="ssgd"'
    """
    times = situation.step_times
    extra = share_alone(situation.tables, len(times))
    alone = Option(method="alone", machines=1, compute=min(times), extra=extra)
    found = [each for each in options_for(situation) if allowed(each)] if len(times) > 1 else []
    if not (found or allowed(alone)):
        raise InputError(f"no method can be advised: none of alone, {', '.join(ADVISED)} fits")
    options = _by_method(found) if found else (alone,)
    return Advice(
        situation=situation,
        options=options,
        alone=alone,
        one_machine=alone.cost <= options[0].cost and allowed(alone),
        soonest=min(found, key=_with_margin, default=None),
    )


def is_better(advised: Option, current: Option | None) -> bool:
    """Whether a training under way should change to the advised way. Each reason has a margin, so
    that noise in the measured times doesn't change it back and forth.

    Args:
        advised: by `advise`.
        current: the way at work, in the same situation; None if it is no candidate there.
    """
    if current is None or current.risk > max(TOLERANCE, AS_FAST * advised.risk):
        return True
    return current.step_time > 1.05 * advised.step_time or current.price > advised.price + 0.3


def _by_method(options: Sequence[Option]) -> tuple[Option, ...]:
    """The best of all, then the best of each other method."""
    limit = min(each.risk for each in options)
    # Where exact steps aren't allowed, nothing may be near DDP's loss; then about the nearest.
    limit = TOLERANCE if limit <= TOLERANCE else AS_FAST * limit
    best, others = _fastest([each for each in options if each.risk <= limit]), []
    for method in ADVISED:
        own = [each for each in options if each.method == method != best.method]
        if own:
            near = [each for each in own if each.risk <= limit]
            others.append(_fastest(near) if near else min(own, key=_with_margin))
    return best, *sorted(others, key=_with_margin)


def _fastest(options: Sequence[Option]) -> Option:
    fastest = min(each.step_time for each in options)
    quick = [each for each in options if each.step_time <= AS_FAST * fastest]
    if any("site_every" in each.settings for each in quick):  # these spare the slow link
        quick = [each for each in quick if "site_every" in each.settings or not each.family]
    return min(quick, key=_with_margin)


def _with_margin(option: Option) -> float:
    paced = 1.1 if "pace" in option.settings else 1.0
    return option.cost * ADVISED[option.method] * paced * (1.02 if option.narrow else 1.0)


def _one_host(at: Situation, host: int) -> Option:
    """Exact steps on the ranks of one host."""
    times = [time for time, own in zip(at.step_times, at.hosts or (), strict=True) if own == host]
    return Option(
        method="ssgd",
        machines=len(times),
        compute=max(times),
        communication=at.inside if len(times) > 1 else 0.0,
        extra=share_alone(at.tables, len(at.step_times) / len(times)),
    )

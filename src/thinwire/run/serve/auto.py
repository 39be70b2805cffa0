"""`auto` on a server: the rounds of a bare `diloco`, made longer until the link costs little.

Each commit tells a worker's step time and the time of its last exchange. So the server chooses
again when workers come or go, and when those times have changed.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from thinwire.methods import DiLoCo
from thinwire.methods._fitting import RULES, Facts
from thinwire.methods.serving import Center, Rule
from thinwire.planner.rule import TOLERANCE, Advice, Option, Situation
from thinwire.run.serve.protocol import ENDLESS
from thinwire.run.serve.rounds import MEAN, Rounds, RoundsRule

_OF_ROUNDS = ("every", "deadline", "stretch", "outer_lr", "outer_momentum", "lr_scale")
"""With one of these settings the user has chosen the rounds, and the rule isn't asked."""

_FIRST = {"every": 8}
"""Until every worker has timed an exchange."""

_STORED_WITHOUT_CHOICE = {"every": 20, "stretch": 10.0}
"""The rounds of a folder whose server didn't ask the rule."""

_LITTLE = 0.1
"""The time that a round may lose, as a share of the time of its steps."""

_FEWEST_ROUNDS = 10
"""Longer rounds must leave so many in the training, or the outer momentum would overshoot."""

_LONGEST_ROUND = 512
"""About the steps of DiLoCo's published rounds."""

_SAFE_ROUND = 20
"""The most steps that a bare `diloco` gives a round. Longer rounds get a warning."""

_CHANGED = 1.15
"""The factor by which a time must change for another choice, so that noise makes none."""


@dataclass(frozen=True, kw_only=True)
class AutoRounds(Rounds):
    """Rounds whose server chooses their length, outer step, rate and bits.

    Args:
        given: the names of the settings that the user has made, and that stay.
    """

    given: tuple[str, ...] = ()

    def __str__(self) -> str:
        return "rounds that the server chooses" if self.chooses else super().__str__()

    @property
    def chooses(self) -> bool:
        """Whether the rule is asked."""
        return not set(self.given) & set(_OF_ROUNDS)

    @property
    def chooses_bits(self) -> bool:
        """See `Rounds`."""
        return self.chooses and not {"up", "down"} & set(self.given)

    def rule(self, center: Center) -> Rule:
        """See `Served`. The center is a `ShardCenter`."""
        return RoundsRule(center, self, _Chooser(self, center))


class _Chooser:
    """See `RoundsChooser`."""

    def __init__(self, method: AutoRounds, center: Any):
        self._method, self._center, self._kind = method, center, center.kind()
        self._choosing = method.chooses
        self.settings: dict[str, Any] = dict(_FIRST) if method.chooses else {}
        self._narrow: dict[int, bool] = {}  # whether a worker's last commit was
        self._times: dict[int, deque[tuple[float, float]]] = {}
        self._asked: Situation | None = None

    def see(self, worker: int, step: float, trip: float, narrow: bool) -> None:
        if worker in self._narrow:  # the trip is that of the commit before
            rounded = self._narrow[worker] and self._method.chooses_bits
            whole = trip * (self._center.params.element_size() if rounded else 1)
            self._times.setdefault(worker, deque(maxlen=3)).append((step, whole))
        self._narrow[worker] = narrow

    def forget(self, worker: int) -> None:
        self._narrow.pop(worker, None)
        self._times.pop(worker, None)

    def choose(self, workers: Sequence[int], length: float) -> None:
        timed = [self._times[worker] for worker in workers if worker in self._times]
        if not (self._choosing and timed):
            return
        steps = [statistics.median_low(step for step, _ in each) for each in timed]
        trips = [statistics.median_low(trip for _, trip in each) for each in timed]
        # A worker that has just come counts as one of the usual speed.
        steps += [statistics.median(steps)] * (len(workers) - len(steps))
        situation = self._situation(sorted(steps), max(trips), length)
        if self._asked is not None and _alike(situation, self._asked):
            return
        self._asked = situation
        rounds = _rounds_for(situation, self._method.chooses_bits)
        if rounds.settings != self.settings and len(steps) > 1:
            self._center.note(_announcement(situation, rounds))
        self.settings = dict(rounds.settings)

    def _situation(self, times: list[float], trip: float, length: float) -> Situation:
        params_P = self._center.params
        return Situation(
            step_times=tuple(times),
            num_params=len(params_P),
            value_bytes=params_P.element_size(),
            exchange=max(trip, 1e-9),
            by_speed=self._method.pace == "speed",
            **self._kind.fields(max(int(length) // len(times), 1) if length < ENDLESS else None),
        )

    def state_dict(self) -> dict[str, Any]:
        return {"settings": self.settings, "choosing": self._choosing}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        if state is None:
            kept = {k: v for k, v in _STORED_WITHOUT_CHOICE.items() if k not in self._method.given}
            state = {"settings": kept, "choosing": False}
        self.settings, self._choosing = dict(state["settings"]), state["choosing"]


def _rounds_for(situation: Situation, chooses_bits: bool) -> Option:
    """The shortest rounds that lose little time, as far as the training's length allows."""
    times = situation.step_times
    facts = Facts(ranks=len(times), steps=situation.steps or 0, rate=situation.rate)
    bare = RULES[DiLoCo](facts)
    # One worker's rounds change nothing that it learns, so they only must spare the link.
    settings = dict(MEAN)
    if len(times) > 1:
        settings |= {key: bare[key] for key in (*MEAN, "lr_scale") if key in bare}

    every = bare["every"]
    step = statistics.harmonic_mean(times) if situation.by_speed else max(times)
    exchange = situation.exchange
    if chooses_bits and exchange > _LITTLE * every * step:
        settings |= {"up": "int8", "down": "int8"}
        exchange /= situation.value_bytes

    # A round that ends by the clock also waits up to half a step for the slowest worker.
    late = max(times) / 2 if situation.by_speed and len(times) > 1 else 0.0
    longest = _LONGEST_ROUND
    if situation.steps:
        longest = min(longest, situation.steps // _FEWEST_ROUNDS)
    while exchange + late > _LITTLE * every * step and 2 * every <= longest:
        every *= 2
    return Option(
        method="diloco",
        settings={"every": every, **settings},
        machines=len(times),
        compute=step + late / every,
        waiting=exchange / every,
        every=every,
    )


def _announcement(situation: Situation, rounds: Option) -> str:
    opening = f"for {rounds.machines} workers auto chose"
    text = Advice(situation=situation, best=rounds).announce(opening, "the fastest")
    if rounds.every <= _SAFE_ROUND:
        return text
    return (
        f"{text} With such long rounds, the loss may end more than {TOLERANCE:g} % above DDP's: "
        "give a smaller `every` if the loss matters more than time."
    )


def _alike(now: Situation, then: Situation) -> bool:
    if now.steps != then.steps or len(now.step_times) != len(then.step_times):
        return False
    pairs = zip((now.exchange, *now.step_times), (then.exchange, *then.step_times), strict=True)
    return all(1 / _CHANGED < new / old < _CHANGED for new, old in pairs)

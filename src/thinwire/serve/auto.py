"""`auto` on a server: the planner's rule chooses among the rounds that a server can run.

Each commit tells a worker's step time and the time of its last exchange. So the rule is asked again
when workers come or go, and when those times have changed.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from thinwire.loop.interface import times_differ
from thinwire.methods.serving import Center, Rule
from thinwire.planner.options import options_for
from thinwire.planner.rule import AS_FAST, Option, Situation, advise, is_better
from thinwire.serve.protocol import ENDLESS
from thinwire.serve.rounds import MEAN, Rounds, RoundsRule

_OF_ROUNDS = ("every", "deadline", "stretch", "outer_lr", "outer_momentum", "lr_scale")
"""With one of these settings the user has chosen the rounds, and the rule isn't asked."""

_FIRST = {"every": 8}
"""Until every worker has timed an exchange."""

_STORED_WITHOUT_CHOICE = {"every": 20, "stretch": 10.0}
"""The rounds of a folder whose server didn't ask the rule."""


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
        at = self._situation(sorted(steps), max(trips), length)
        if self._asked is not None and _alike(at, self._asked):
            return
        self._asked = at
        if len(steps) == 1:
            self._choose_for_one(at)
            return
        advice = advise(at, self._allowed)
        if advice.best.family and is_better(advice.best, self._current(at)):
            before, self.settings = self.settings, _settings_of(advice.best)
            if self.settings != before:
                opening = f"for {len(steps)} workers auto chose"
                self._center.note(advice.announce(opening, "the fastest"))

    def _situation(self, times: list[float], trip: float, length: float) -> Situation:
        params_P = self._center.params
        return Situation(
            step_times=tuple(times),
            num_params=len(params_P),
            value_bytes=params_P.element_size(),
            exchange=max(trip, 1e-9),
            varying=True,
            **self._kind.fields(max(int(length) // len(times), 1) if length < ENDLESS else None),
        )

    def _allowed(self, option: Option) -> bool:
        forms = ("none", "int8") if self._method.chooses_bits else ("none",)
        return option.method == "alone" or (
            option.method in ("localsgd", "diloco")
            and option.settings.get("pace", "equal") == self._method.pace
            and option.settings.get("up", "none") in forms
            and ("lr_scale" not in option.settings or bool(self._kind.peak))
        )

    def _current(self, at: Situation) -> Option | None:
        options = filter(self._allowed, options_for(at, [self.settings["every"]]))
        return next((each for each in options if _settings_of(each) == self.settings), None)

    def _choose_for_one(self, at: Situation) -> None:
        """One worker's rounds change nothing that it learns, so they only must spare the link."""
        pair = replace(at, step_times=at.step_times * 2, optimizer="sgd", adapters=False)
        if options := list(filter(self._allowed, options_for(pair))):
            fastest = min(each.step_time for each in options)
            quick = (each for each in options if each.step_time <= AS_FAST * fastest)
            self.settings = _settings_of(next(quick))

    def state_dict(self) -> dict[str, Any]:
        return {"settings": self.settings, "choosing": self._choosing}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        if state is None:
            kept = {k: v for k, v in _STORED_WITHOUT_CHOICE.items() if k not in self._method.given}
            state = {"settings": kept, "choosing": False}
        self.settings, self._choosing = dict(state["settings"]), state["choosing"]


def _settings_of(option: Option) -> dict[str, Any]:
    return MEAN | {key: value for key, value in option.settings.items() if key != "pace"}


def _alike(now: Situation, then: Situation) -> bool:
    measured = (now.exchange, *now.step_times)
    return now.steps == then.steps and not times_differ(measured, (then.exchange, *then.step_times))

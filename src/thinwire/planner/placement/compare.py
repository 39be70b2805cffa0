"""Solvers side by side, on the same problems, while loads and channels change."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import MappingProxyType
from typing import Any

import numpy as np

from thinwire.errors import InputError, nearest
from thinwire.planner.placement.bounds import MixedInteger, Priced
from thinwire.planner.placement.problem import CLOUD, EDGE, LOCAL, Problem, evaluate
from thinwire.planner.placement.scenario import Scenario
from thinwire.planner.placement.solvers import Everywhere, Exhaustive, Greedy, Random, Solver
from thinwire.seeds import seed_for


def _learned(problem: Problem, seed: int, **settings: Any) -> Solver:
    from thinwire.planner.placement.learned import DDTO

    return DDTO(problem, seed, **settings)


SOLVERS: Mapping[str, Callable[[Problem, int], Solver]] = MappingProxyType(
    {
        "local": lambda problem, seed: Everywhere(LOCAL),
        "edge": lambda problem, seed: Everywhere(EDGE),
        "cloud": lambda problem, seed: Everywhere(CLOUD),
        "random": lambda problem, seed: Random(seed),
        "greedy": lambda problem, seed: Greedy(),
        "priced": lambda problem, seed: Priced(),
        "ddlo": partial(_learned, refined=False, places=(LOCAL, EDGE)),
        # Plain DDTO learns only what some network proposes, and DDLO's three soon agree. Of 10, 20
        # and 30 networks, 20 were enough on the reproduction's scenarios of seeds 100 to 103.
        "ddto": partial(_learned, refined=False, num_networks=20, centred=True),
        "ddto-refined": _learned,
        "mixed-integer": lambda problem, seed: MixedInteger(),
        "exhaustive": lambda problem, seed: Exhaustive(),
    }
)
"""By name; each is made for a problem of the scenario, and a seed."""

DEFAULT = tuple(SOLVERS)[:-2]
"""Those that take milliseconds."""

_LEARN = ("ddlo", "ddto", "ddto-refined")
_SLOW = ("mixed-integer", "exhaustive")
_JUDGED, _JUDGED_SLOW = 60, 5
_MANY_TASKS = 100
"""Above it, greedy takes long, too."""


@dataclass(frozen=True, kw_only=True)
class Score:
    """What a solver's decisions cost.

    Args:
        solver: its name.
        decisions: the numbers of those that were judged, rising.
        costs: joules, delay's price included, of each.
        ratios: each cost over the least that any placement could cost.
        seconds: of the processor for a decision, learning included.
    """

    solver: str
    decisions: np.ndarray
    costs: np.ndarray
    ratios: np.ndarray
    seconds: float

    def late(self, values: np.ndarray) -> np.ndarray:
        """Those of the second half, when what learns has learned."""
        return values[len(values) // 2 :]


def compare(
    scenario: Scenario,
    names: Sequence[str] = DEFAULT,
    *,
    num_decisions: int = 1500,
    seed: int = 0,
    told: Callable[[str], None] = lambda name: None,
) -> list[Score]:
    """Place the tasks of a scenario again and again.

    Solvers that learn place all problems. The others don't change, and place only those that are
    judged: 60 of them, spread evenly; 5 where a solver takes long.

    Args:
        scenario: what is placed, and how it changes.
        names: of `SOLVERS`.
        num_decisions: how many problems are drawn, 60 or more.
        seed: of the problems and the solvers.
        told: called with the name of each solver before it starts.

    Raises:
        InputError: an unknown solver, or one for which there are too many tasks.
    """
    for name in names:
        if name not in SOLVERS:
            raise InputError(f"solver {name!r}: unknown; {nearest(name, SOLVERS)}")
    if num_decisions < _JUDGED:
        raise InputError(f"{num_decisions} decisions: at least {_JUDGED} are compared")
    rng = np.random.default_rng(seed_for(seed, "placement problems"))
    problems = [scenario.draw(rng) for _ in range(num_decisions)]
    judged = np.linspace(0, num_decisions - 1, _JUDGED).astype(int)
    least: dict[int, float] = {}
    for i in judged.tolist():
        dual = Priced()
        dual.place(problems[i])
        least[i] = dual.bound
    scores = []
    for name in names:
        told(name)
        solver = SOLVERS[name](scenario.problem, seed)
        slow = name in _SLOW or (name == "greedy" and scenario.problem.num_tasks > _MANY_TASKS)
        own = judged[:: _JUDGED // _JUDGED_SLOW] if slow else judged
        placed = range(num_decisions) if name in _LEARN else own.tolist()
        start = time.process_time()
        decisions = {i: solver.place(problems[i]) for i in placed}
        seconds = (time.process_time() - start) / len(decisions)
        costs = np.array([evaluate(problems[i], decisions[i]).cost_B[0] for i in own.tolist()])
        ratios = costs / [least[i] for i in own.tolist()]
        scores.append(
            Score(solver=name, decisions=own, costs=costs, ratios=ratios, seconds=seconds)
        )
    return scores


def plot_scores(name: str, scores: Sequence[Score]) -> str:
    """An SVG of the costs, in means of five decisions: a single one is cheap or dear by chance."""
    from thinwire.report.curves import Curve
    from thinwire.report.figures import costs_svg

    curves = []
    for score in scores:
        size = 5 if len(score.ratios) > 5 else 1
        groups = [slice(i, i + size) for i in range(0, len(score.ratios), size)]
        points = [(float(score.decisions[g].mean()), float(score.ratios[g].mean())) for g in groups]
        curves.append(Curve.through(score.solver, points))
    return costs_svg(name, curves)
